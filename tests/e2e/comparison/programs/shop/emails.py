"""The tasks."""

import harness
from django.tasks import task


@task
def run(name: str) -> object:
    harness.note("runs", name)
    if name == "crashes":
        harness.crash_once()
    if name == "fails":
        raise LookupError("there is none")
    return {"gives_set": {1}, "gives_2_mb": "x" * 2_000_000}.get(name, name)


@task
async def run_async(name: str) -> str:
    harness.note("runs", name)
    if name == "blocks":
        harness.block()
    return name

"""The Python worker's app in ``test_worker_contract``. ``programs/contract.ts`` has the same functions."""

import asyncio
import os
import threading
from pathlib import Path
from typing import Any, Final

import raftq

FOLDER: Final = Path(os.environ["FOLDER"])
RESULTS: Final = {"opaque": object(), "huge": "x" * 17 * 2**20}

app = raftq.App(os.environ["APP"])


def note(event: str) -> None:
    with (FOLDER / "events").open("a") as file:
        file.write(f"{event} {raftq.current_job().id}\n")


async def gate() -> None:
    while not (FOLDER / "gate").exists():
        await asyncio.sleep(0.01)


async def run(action: str) -> Any:  # noqa: C901 - a branch for each action
    note("started")
    match action:
        case "raise":
            raise RuntimeError("no\x1b[0m\rpaper")
        case "reject":
            raise raftq.Reject("no paper")
        case "retry":
            raise raftq.RetryError("no paper", delay="10m")
        case "snooze":
            raise raftq.Snooze("10m")
        case "crash":
            await asyncio.sleep(0.1)
            os._exit(1)
        case "sleep" | "oversleep":
            await asyncio.sleep(0.5 if action == "sleep" else 15)
        case "hang":
            await asyncio.to_thread(threading.Event().wait)
        case "wait" | "linger":
            try:
                await gate()
            except asyncio.CancelledError:
                note("interrupted")
                if action == "wait":
                    raise
                await gate()
    note("ended")
    return RESULTS.get(action, action)


app.job(name="first", attempts=2, backoff="1ms")(run)
app.job(name="second", attempts=2, backoff="1ms")(run)
app.job(name="hasty", attempts=1, timeout="200ms")(run)

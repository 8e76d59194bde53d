"""An app whose functions exist in both languages, and a producer in each. ``programs/pairs.ts`` is the other half."""

import asyncio
import json
import logging
import subprocess
from datetime import UTC, datetime
from typing import Any, Final

import raftq

LANGUAGES: Final = ("python", "typescript")

app = raftq.App("/pairs", logs="INFO")
_snoozed: set[str] = set()


async def run(ending: str, value: Any) -> Any:  # noqa: C901 - a branch for each ending
    job = raftq.current_job()
    if ending == "nothing":
        return None
    if ending == "huge":
        return "x" * 2**21
    if ending == "describe":
        return [job.key, job.group, job.attempt]
    if ending == "reject":
        raise raftq.Reject("no paper")
    if ending == "progress":
        job.progress = value
    if ending in {"emit", "hang", "outdate"}:
        job.emit(value)
    while ending == "outdate" and not (await asyncio.to_thread(app.client.task, job.id)).replaced:
        await asyncio.sleep(0.01)
    if ending in {"hang", "overrun"}:
        await asyncio.Event().wait()
    if ending == "log":
        logging.getLogger("printer").warning("low on ink")
    if ending in {"raise", "progress", "outdate"}:
        raise RuntimeError("no paper")
    if ending in {"retry", "emit", "log"} and job.attempt == 0:
        raise raftq.RetryError("no paper", delay=0)
    if ending == "snooze" and job.id not in _snoozed:
        _snoozed.add(job.id)
        raise raftq.Snooze("1ms")
    return value


def _declare(name: str, python_options: dict[str, Any], **options: Any) -> None:
    app.job(name=f"python_{name}", attempts=2, backoff="1ms", **python_options, **options)(run)
    app.job(name=f"typescript_{name}", external=True, **options)(run)


_declare("kept", {}, keep="7d", history="30d", order="priority")
_declare("unkept", {})
_declare("hasty", {"timeout": "20ms"}, keep="7d")
# No worker runs these two.
_declare("idle", {"pool": "nobody"}, keep="7d")
_declare("expiring", {"pool": "nobody"}, keep="7d", expires="1ms")


@app.workflow(keep="1d")
async def parent(flow: raftq.AsyncFlow, queue: str, ending: str, value: Any) -> Any:
    try:
        return await flow.child(app.functions[queue], ending, value)
    except (raftq.Reject, raftq.WorkTimeoutError, RuntimeError) as error:
        return f"{type(error).__name__}: {str(error).removeprefix('Error: ')}"
    except raftq.TooLarge:
        return "TooLarge"


class PythonProducer:
    """Takes the options under their names in TypeScript."""

    def __init__(self) -> None:
        self._jobs: dict[str, raftq.Job[Any]] = {}

    def enqueue(self, queue: str, arguments: Any, options: dict[str, Any]) -> tuple[str, bool]:
        converted = dict(self._option(*it) for it in options.items())
        job = app.functions[queue].options(**converted).enqueue(**arguments)
        self._jobs[job.id] = job
        return job.id, job.is_new

    def _option(self, name: str, value: Any) -> tuple[str, Any]:
        match name, value:
            case "at", _:
                return name, datetime.fromtimestamp(value / 1_000, UTC)
            case "after", _:
                return name, [self._jobs[it] for it in value]
            case "afterNeeds", "end":
                return "after_any_end", True
            case "ifKeyExists", "replace":
                return "replace", True
        return (name.removesuffix("Ms"), f"{value}ms") if name.endswith("Ms") else (name, value)

    def cancel(self, id_: str) -> bool:
        return self._jobs[id_].cancel()

    def outcome(self, id_: str) -> Any:
        try:
            return {"result": self._jobs[id_].result()}
        except raftq.JobFailed:
            return self._jobs[id_].status().state
        except raftq.JobNotFound:
            return "task_not_found"

    def stream(self, id_: str) -> list[Any]:
        return [[event.type, event.value] for event in self._jobs[id_].stream()]


class TypeScriptProducer:
    """Has the methods of :class:`PythonProducer`, and calls them in ``programs/pairs.ts``."""

    def __init__(self, process: "subprocess.Popen[str]") -> None:
        self._process = process

    def __getattr__(self, name: str) -> Any:
        def call(*arguments: Any) -> Any:
            print(json.dumps([name, *arguments]), file=self._process.stdin, flush=True)
            return json.loads(self._process.stdout.readline())

        return call

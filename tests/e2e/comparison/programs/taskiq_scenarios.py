"""A Taskiq application, and scenarios for it."""

import asyncio
import os
import time
from collections import Counter
from contextlib import AbstractContextManager
from typing import Any

import harness
from harness import IS_RAFTQ, LEASE_S, PATIENCE_S, URL, note, noted, wait_until
from raftq.adapters.taskiq import RaftqBroker, RaftqResultBackend
from taskiq import AsyncBroker, SimpleRetryMiddleware, TaskiqMiddleware
from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker


class Hooks(TaskiqMiddleware):
    def startup(self) -> None:
        if self.broker.is_worker_process:
            note("ready", 1)

    def pre_execute(self, message: Any) -> Any:
        note(message.args[0], "pre_execute")
        return message

    def on_error(self, message: Any, *_: Any) -> None:
        note(message.args[0], "on_error")

    def post_save(self, message: Any, *_: Any) -> None:
        note(message.args[0], "post_save")


broker: AsyncBroker
if IS_RAFTQ:
    broker = RaftqBroker(URL, lease=LEASE_S).with_result_backend(RaftqResultBackend(URL))
else:
    redelivery = {"idle_timeout": LEASE_S * 1_000} if "CRASHES" in os.environ else {}
    # With the 5 s that redis-py 8 allows by default, a task that blocks the event loop can cost another one its result.
    results: Any = RedisAsyncResultBackend(
        URL, socket_timeout=PATIENCE_S, socket_connect_timeout=PATIENCE_S
    )
    broker = RedisStreamBroker(URL, **redelivery).with_result_backend(results)
broker.add_middlewares(Hooks(), SimpleRetryMiddleware())
wait = asyncio.Runner().run


@broker.task("run")
async def run(name: str) -> str:
    note("runs", name)
    if name == "blocks":
        harness.block()
    if name == "crashes":
        harness.crash_once()
    if name.startswith("fails"):
        raise LookupError("there is none")
    return name


def worker(*flags: str) -> AbstractContextManager[Any]:
    return harness.worker(
        "-m", "taskiq", "worker", "taskiq_scenarios:broker", "--workers", "1", *flags
    )


def outcomes() -> object:
    with worker():
        sent = {name: wait(run.kiq(name)) for name in ("works", "fails")}
        retried = run.kicker().with_labels(retry_on_error=True, max_retries=3)
        sent["fails_thrice"] = wait(retried.kiq("fails_thrice"))
        ends = {name: wait(task.wait_result(timeout=PATIENCE_S)) for name, task in sent.items()}
        wait_until(lambda: all("post_save" in noted(name) for name in sent))
    return {
        name: [repr(end.error or end.return_value), Counter(noted(name))]
        for name, end in ends.items()
    }


def order() -> object:
    for name in "abcdefgh":
        wait(run.kiq(name))
    with worker("--max-async-tasks", "1"):
        wait_until(lambda: len(noted("runs")) == 8)
    return "".join(noted("runs"))


def blocking() -> object:
    sent = [wait(run.kiq(name)) for name in ("before", "blocks", "beside")]
    with worker():
        wait_until(lambda: "blocks" in noted("runs"))
        sent.append(wait(run.kiq("during")))
        with worker():
            for task in sent:
                wait(task.wait_result(timeout=PATIENCE_S))
            wait_until(lambda: len(noted("ready")) == 2)
            time.sleep(LEASE_S + 1)
    return Counter(noted("runs"))


def crash(ack_type: str) -> object:
    wait(run.kiq("crashes"))
    with worker("--ack-type", ack_type) as doomed:
        doomed.wait(PATIENCE_S)
    time.sleep(LEASE_S)
    with worker():
        wait(wait(run.kiq("after")).wait_result(timeout=PATIENCE_S))
        harness.happens(lambda: noted("runs").count("crashes") > 1, LEASE_S + 1)
    return Counter(noted("runs"))


if __name__ == "__main__":
    wait(broker.startup())
    harness.run_scenario(globals())

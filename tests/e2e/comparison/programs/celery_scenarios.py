"""A Celery application, and scenarios for it. Each takes the name of a pool."""

import os
import time
from collections import Counter
from contextlib import AbstractContextManager
from typing import Any

import harness
from celery import Celery, chord, signals
from harness import IS_RAFTQ, LEASE_S, PATIENCE_S, URL, note, noted, wait_until

app = Celery("shop", broker=URL, backend=URL)
options = app.conf.broker_transport_options = {"lease": LEASE_S} if IS_RAFTQ else {}
app.conf.task_acks_late = "ACKS_LATE" in os.environ
if "CRASHES" in os.environ and not IS_RAFTQ:
    options["visibility_timeout"] = LEASE_S
    # Under gevent, kombu 5.7 restores messages only after 2 s without a reply, and by default Redis
    # replies each second.
    options.update(polling_interval=3, unacked_restore_throttle=1)
RECIPE = {"priority_steps": list(range(10)), "sep": ":", "queue_order_strategy": "priority"}
if "RECIPE" in os.environ:
    options.update(RECIPE)

signals.worker_ready.connect(lambda **_: note("ready", 1), weak=False)
for each in (signals.task_prerun, signals.task_retry, signals.task_success, signals.task_failure):
    each.connect(lambda signal, sender, **_: note(sender.name, signal.name), weak=False)
signals.task_postrun.connect(lambda sender, state, **_: note(sender.name, state), weak=False)


@app.task(name="run")
def run(name: str) -> str:
    note("runs", name)
    if name == "blocks":
        harness.block()
    if name == "crashes":
        time.sleep(1)  # for an acknowledgement that another thread or process sends
        harness.crash_once()
    return name


@app.task(name="fail")
def fail() -> None:
    raise LookupError("there is none")


@app.task(name="retry", bind=True)
def retry(self: Any) -> int:
    if self.request.retries < 2:
        raise self.retry(countdown=0.1)
    return int(self.request.retries)


@app.task(name="progress", bind=True)
def progress(self: Any) -> None:
    wait_until(lambda: noted("listening"))
    for number in range(20):
        self.update_state(state="PROGRESS", meta=number)


@app.task(name="join")
def join(parts: list[str]) -> str:
    return "".join(parts)


def worker(pool: str, *flags: str) -> AbstractContextManager[Any]:
    alone = ("--without-mingle", "--without-gossip", "--hostname", f"{time.monotonic()}")
    return harness.worker(
        "-m", "celery", "-A", "celery_scenarios", "worker", "-P", pool, *alone, *flags
    )


def outcomes(pool: str) -> object:
    with worker(pool, "-c", "2"):
        results = {
            "fail": fail.apply_async(link=run.si("link"), link_error=run.si("link_error")),
            "retry": retry.delay(),
            "join": chord([run.s("a"), run.s("b")], join.s()).delay(),
        }
        ends = {
            name: [repr(result.get(PATIENCE_S, propagate=False)), result.state]
            for name, result in results.items()
        }
        states: list[object] = []
        progress.delay().get(
            PATIENCE_S,
            on_interval=lambda: note("listening", 1),
            on_message=lambda meta: states.append(meta["result"]),
        )
        wait_until(lambda: len(noted("runs")) >= 3 and "SUCCESS" in noted("retry"))
    return {
        "ends": ends,
        "runs": sorted(noted("runs")),
        "states": states,
        "signals": {"fail": noted("fail"), "retry": Counter(noted("retry"))},
    }


def blocking(pool: str) -> object:
    """Some tasks reach the worker with the blocking one, and some while it blocks. A second worker is idle."""
    results = [run.delay(name) for name in ("before", "blocks", "beside")]
    with worker(pool, "-c", "4"):
        wait_until(lambda: "blocks" in noted("runs"))
        results.append(run.delay("during"))
        with worker(pool, "-c", "4"):
            for result in results:
                result.get(PATIENCE_S)
            wait_until(lambda: len(noted("ready")) == 2)
            time.sleep(LEASE_S + 1)
    return Counter(noted("runs"))


def crash(pool: str) -> object:
    for name in ("before", "crashes", "after"):
        run.delay(name)
    with worker(pool, "-c", "1") as doomed:
        doomed.wait(PATIENCE_S)
    time.sleep(LEASE_S)
    with worker(pool, "-c", "1"):
        wait_until(lambda: "after" in noted("runs") and len(noted("ready")) == 2)
        harness.happens(lambda: noted("runs").count("crashes") > 1, harness.REDELIVERY_S)
    return Counter(noted("runs"))


def order(pool: str, *names: str) -> object:
    """A name is that of a queue, a priority, and anything."""
    for name in names:
        run.apply_async([name], queue=name[0], priority=int(name[1]))
    with worker(pool, "-c", "1", "-Q", "h,l"):
        wait_until(lambda: len(noted("runs")) == len(names))
    return " ".join(noted("runs"))


if __name__ == "__main__":
    harness.run_scenario(globals())

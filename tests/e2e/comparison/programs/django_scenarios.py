"""Scenarios for the Django project in ``shop``."""

import os
import time
from contextlib import AbstractContextManager
from typing import Any

import django
import harness
from django.core.management import call_command
from django.db import transaction
from django.tasks.exceptions import TaskResultDoesNotExist
from harness import IS_RAFTQ, LEASE_S, PATIENCE_S, noted, wait_until

os.environ["DJANGO_SETTINGS_MODULE"] = "shop.settings"
django.setup()
call_command("migrate", verbosity=0)

from shop.emails import run, run_async  # noqa: E402 - @task needs the settings


def worker() -> AbstractContextManager[Any]:
    if IS_RAFTQ:
        return harness.worker("-m", "raftq", "work", "raftq.django", "--lease", f"{LEASE_S}s")
    return harness.worker("-m", "django", "db_worker", "--no-reload", "--interval", "0.2")


def status_of(result: Any) -> str:
    try:
        result.refresh()
    except TaskResultDoesNotExist:
        return "missing"
    return str(result.status)


def end_of(result: Any) -> object:
    name = result.args[0]
    wait_until(lambda: status_of(result) in ("SUCCESSFUL", "FAILED") and len(noted(name)) == 3)
    errors = [error.exception_class_path for error in result.errors]
    return [errors or result.return_value, result.attempts, noted("runs").count(name), *noted(name)]


def outcomes() -> object:
    with worker():
        end_of(run.enqueue("first"))  # now the worker waits for a task
        results = [*map(run.enqueue, ("works", "fails", "gives_set")), run_async.enqueue("async")]
        return {result.args[0]: end_of(result) for result in results}


def large_result() -> object:
    with worker():
        end_of(run.enqueue("gives_2_mb"))
    return noted("gives_2_mb")[-1]


def transactions() -> object:
    with worker():
        end_of(run.enqueue("first"))
        with transaction.atomic():
            kept = run.enqueue("kept")
            with transaction.atomic():
                dropped = run.enqueue("dropped")
                seen = [status_of(dropped)]
                transaction.set_rollback(True)
            time.sleep(1)
            seen += [status_of(kept), status_of(dropped), *noted("runs")]
        end = end_of(kept)
    return {"inside": seen, "end": end, "dropped": noted("dropped"), "runs": noted("runs")}


def order() -> object:
    for name in ("0a", "5a", "0b", "9a", "5b"):
        run.using(priority=int(name[0])).enqueue(name)
    with worker():
        wait_until(lambda: len(noted("runs")) == 5)
    return " ".join(noted("runs"))


def blocking() -> object:
    with worker(), worker():
        return end_of(run_async.enqueue("blocks"))


def crash() -> object:
    result = run.enqueue("crashes")
    with worker() as doomed:
        doomed.wait(PATIENCE_S)
    time.sleep(LEASE_S)
    with worker():
        end_of(run.enqueue("after"))
        harness.happens(lambda: status_of(result) == "SUCCESSFUL", LEASE_S)
    return [status_of(result), noted("runs").count("crashes")]


if __name__ == "__main__":
    harness.run_scenario(globals())

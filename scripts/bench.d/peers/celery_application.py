"""The application of ``celery_brokers.py``, with Celery's defaults. It prints its rates as JSON.

usage: URL=BROKER celery_application.py TASKS
"""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from statistics import median
from timeit import repeat
from typing import Final

from celery import Celery, group

GROUP_SIZE: Final = 20
TIMEOUT_S: Final = 120

app = Celery("celery_application", broker=os.environ["URL"], backend=os.environ["URL"])


def read_clock() -> float:
    return time.time()


now = app.task(name="now")(read_clock)


def median_s(call: Callable[[], object], count: int) -> float:
    return median(repeat(call, number=1, repeat=max(3, count)))


def measure(tasks: int) -> dict[str, float]:
    now.delay()
    began_s = time.monotonic()
    results = [now.delay() for _ in range(tasks)]
    rates = {"delay()": tasks / (time.monotonic() - began_s)}
    command = [sys.executable, "-m", "celery", "-A", "celery_application", "worker", "-c", "2"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as worker:
        try:
            # Poll only the last result. With Redis, a blocking ``get`` decodes all results, and slows the worker.
            while not results[-1].ready() and worker.poll() is None:
                time.sleep(0.5)
            ends = [result.get(TIMEOUT_S) for result in results]
            results.clear()
            rates["2 worker processes"] = tasks / (max(ends) - min(ends))
            rates["delay().get()"] = 1 / median_s(lambda: now.delay().get(TIMEOUT_S), tasks // 20)
            rates["group().get()"] = GROUP_SIZE / median_s(
                lambda: group([now.s() for _ in range(GROUP_SIZE)])().get(TIMEOUT_S), tasks // 200
            )
        finally:
            worker.terminate()
    return rates


if __name__ == "__main__":
    print(json.dumps(measure(int(sys.argv[1]))))

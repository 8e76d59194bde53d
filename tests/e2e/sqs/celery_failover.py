"""Celery's workers on SQS must survive while nodes are killed and stopped, and run each task.

Celery receives with an HTTP client of its own, not with the SDK's retries. In kombu 5.7.0, a receive with a status of
5xx raises ``AttributeError`` in ``SQS.Channel._on_messages_ready``, and the worker exits. So the load balancer must
retry.
"""

import os
import signal
import subprocess
import sys
from collections import Counter
from itertools import count
from pathlib import Path
from typing import Final

from celery import Celery

from tests.support.processes.cluster import ClusterProcess, until

WORKERS: Final = 3  # so that each node holds a long poll
TASKS: Final = 30  # in each phase
_FAULTS: Final = (signal.SIGKILL,) * 3 + (signal.SIGTERM,)

app = Celery("failover")
app.conf.broker_transport_options = {"region": "us-east-1", "is_secure": False}
app.conf.update(worker_enable_remote_control=False, task_acks_late=True)


@app.task(name="record")  # type: ignore[untyped-decorator]
def record(path: str, number: int) -> None:
    with Path(path).open("a") as file:
        file.write(f"{number}\n")


def check(cluster: ClusterProcess, port: int, folder: Path) -> None:
    """Raise ``AssertionError`` if a worker exits, or a task does not run once. ``port`` is the load balancer's."""
    broker = f"sqs://raftq:unused@127.0.0.1:{port}"
    log = folder / "runs"
    numbers = count()
    app.conf.broker_url = broker
    log.touch()
    celery = [sys.executable, "-m", "celery", "-q", "-A", __name__, "-b", broker]
    command = [*celery, "worker", "-P", "threads"]
    workers = [
        subprocess.Popen(command, env=os.environ | {"PYTHONWARNINGS": "ignore"})
        for _ in range(WORKERS)
    ]

    def run_tasks() -> None:
        for _ in range(TASKS):
            record.delay(str(log), last := next(numbers))

        def is_done() -> bool:
            assert all(worker.poll() is None for worker in workers), "a Celery worker has exited"
            return len(set(log.read_text().split())) > last

        until(is_done, "all tasks have run")

    try:
        for fault in _FAULTS:
            run_tasks()
            leader = cluster[id_ := cluster.leader()]
            leader.signal(fault)
            leader.wait(60)
            run_tasks()
            cluster.start(id_)
        run_tasks()
    finally:
        for worker in workers:
            worker.kill()
            worker.wait()
    runs = Counter(log.read_text().split())
    assert set(runs.values()) == {1}, f"tasks ran twice: {runs.most_common(3)}"
    sys.stdout.write(
        f"Celery ran {len(runs)} tasks once each, and no worker exited in {len(_FAULTS)} failovers\n"
    )

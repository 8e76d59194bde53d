"""Celery goes on while the leader of the cluster is killed: each task runs once."""

from pathlib import Path

import pytest
from celery import Celery
from tests.support.apps.celery_worker import CeleryWorker
from tests.support.processes.cluster import ClusterProcess

import raftq

pytestmark = [pytest.mark.slow]

TASKS = 120


def test_celery_runs_each_task_once_across_leader_kill(tmp_path: Path) -> None:
    with ClusterProcess(tmp_path, 3) as cluster:
        url = "raftq://" + ",".join(node.facts["text"] for node in cluster.nodes.values())
        flags = ("--concurrency", "1", "--pool", "threads")
        with CeleryWorker(url, tmp_path, "steady", *flags) as worker:
            app = Celery("sender", broker=url, set_as_current=False)
            for number in range(TASKS):
                if number == TASKS // 3:
                    cluster.kill(cluster.leader())
                app.send_task("tests.support.apps.celery_shop.note", (f"run {number}",))
            with raftq.Client(url) as client:
                assert client.wait_empty("/celery/celery", timeout="1m")
                runs = [task.value for task in client.tasks("/runs", limit=2 * TASKS)]
            worker.terminate()
            assert worker.wait() == 0
    assert sorted(runs) == sorted(f"run {number}" for number in range(TASKS))

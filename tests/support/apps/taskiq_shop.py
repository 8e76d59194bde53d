"""A typical Taskiq application, for tests of raftq's adapter. It is configured with a single raftq URL."""

import os

from taskiq import TaskiqScheduler

import raftq
from raftq.adapters.taskiq import RaftqBroker, RaftqResultBackend, RaftqScheduleSource

RUNS = "/runs"  # each run of `note` inserts a task here

url = os.environ.get("RAFTQ_URL", "raftq://127.0.0.1:1")
broker = RaftqBroker(url).with_result_backend(RaftqResultBackend(url))
schedules = RaftqScheduleSource(url)
scheduler = TaskiqScheduler(broker, [schedules])


@broker.task
async def note(name: str) -> None:
    async with raftq.AsyncClient(url) as client:
        await client.put(RUNS, name)

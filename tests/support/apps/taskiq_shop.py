"""A Taskiq application as anybody writes it, for tests of raftq's adapter: of raftq it knows one URL."""

import os

from taskiq import TaskiqScheduler

import raftq
from raftq.adapters.taskiq import RaftqBroker, RaftqResultBackend, RaftqScheduleSource

RUNS = "/runs"  # a task here for each run of `note`

url = os.environ.get("RAFTQ_URL", "raftq://127.0.0.1:1")
broker = RaftqBroker(url).with_result_backend(RaftqResultBackend(url))
schedules = RaftqScheduleSource(url)
scheduler = TaskiqScheduler(broker, [schedules])


@broker.task
async def note(name: str) -> None:
    async with raftq.AsyncClient(url) as client:
        await client.put(RUNS, name)

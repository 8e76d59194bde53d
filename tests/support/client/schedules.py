"""Set a schedule for a function that a test does not define."""

from functools import partial
from typing import Any

from raftq import Client
from raftq.client.sync_client import bridge_of
from raftq.jobs.deploys.in_code import send
from raftq.wire.schedule_documents import SetScheduleRequest


def set_schedule(
    client: Client, queue: str, rule: str = "@yearly", key: str = "", **fields: Any
) -> None:
    bridge_of(client).run(
        partial(send, SetScheduleRequest(queue=queue, key=key, schedule=rule, **fields))
    )

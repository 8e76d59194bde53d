"""A Taskiq broker that stores each message as a raftq task.

Taskiq acknowledges only runs that succeed, so a run that ends without an acknowledgement counts as failed. If this
worker does not know a task's function, it releases the task for other workers.
"""

import json
import logging
from collections.abc import AsyncGenerator
from functools import partial
from typing import Any, Final

from taskiq import AckableMessage, AsyncBroker, BrokerMessage

from raftq.adapters.deliveries import Deliveries
from raftq.adapters.expiring_docs import ExpiringDocs
from raftq.adapters.queue_order import order_by_priority
from raftq.adapters.taskiq.connected import Connected
from raftq.adapters.taskiq.run_ends import RunEnds
from raftq.adapters.taskiq.ticks import TICK_LABEL, Tick
from raftq.adapters.until_known import until_known
from raftq.old_names import renamed
from raftq.tasks import Insert, Task
from raftq.wire.durations import Duration, duration_s

WAIT_S: Final = 20  # how long one claim waits for a task
# Delay of a task that is released because this worker does not know its function.
UNKNOWN_TASK_DELAY_S: Final = 5
UNACKED_RUNS_MAX: Final = 5  # unacknowledged runs after which a task goes to the error queue
TICK_LIFETIME_MS: Final = 7 * 24 * 3_600_000  # how long a schedule's last tick is remembered

_log = logging.getLogger("raftq.adapters")


class RaftqBroker(Connected, AsyncBroker):
    """Sends tasks to a cluster, and receives them.

    Args:
        url: the nodes; by default ``RAFTQ_URL``, or a node on this machine.
        queue: the queue for tasks without a label ``queue_name``. The workers of this broker listen to it.
        lease: if a worker dies, another one gets its tasks after this time.
    """

    @renamed(lease_ms="lease")
    def __init__(
        self, url: str | None = None, queue: str = "/taskiq", *, lease: Duration = "30s"
    ) -> None:
        super().__init__(url)
        self._queue = queue
        self._lease_s = duration_s(lease)
        self._ticks = ExpiringDocs(f"{queue}/ticks", TICK_LIFETIME_MS)
        self._deliveries: Deliveries | None = None
        self._run_ends = RunEnds(self._on_run_end)
        self.add_middlewares(self._run_ends)

    async def shutdown(self) -> None:
        """Release all held tasks, and close the connections."""
        if self._deliveries is not None:
            await self._deliveries.close()
            self._deliveries = None
        await super().shutdown()

    async def kick(self, message: BrokerMessage) -> None:
        """Insert a task. The labels ``queue_name``, ``priority`` and ``delay`` (in seconds) are applied to it."""
        client, labels = self._require_client(), message.labels
        delay_s = float(labels.get("delay") or 0)
        insert = Insert(
            str(labels.get("queue_name") or self._queue),
            _value_of(message.message),
            delay=delay_s if delay_s > 0 else None,
            priority=int(labels.get("priority") or 0),
        )
        is_retry = "_retries" in labels  # from Taskiq's retry middleware, which copies the tick too
        if TICK_LABEL not in labels or is_retry:
            await client.modify(inserts=[insert])
            return
        # A scheduled run: insert the task only if no other scheduler has sent this run. See the module ticks.
        # The same check makes a repeat harmless, so the call needs no idempotency key.
        tick = Tick.from_label(labels[TICK_LABEL])
        await until_known(
            client.clock,
            f"schedule {tick.schedule_id}",
            lambda _key: self._ticks.write(client, tick.schedule_id, tick.time_to_record, [insert]),
        )

    async def listen(self) -> AsyncGenerator[AckableMessage, None]:
        """Claim tasks one at a time, and yield their messages. A claim is repeated until a node answers."""
        client = self._require_client()
        await order_by_priority(client, self._queue)
        deliveries = self._deliveries = Deliveries(client, self._lease_s)
        claim = partial(client.claim, self._queue, lease=self._lease_s, wait=WAIT_S)
        description = f"a claim from {self._queue}"
        while True:
            tasks = await until_known(
                client.clock, description, lambda key: claim(idempotency_key=key)
            )
            for task in tasks:
                tag = deliveries.hold(task)
                if self._accept(task, tag, deliveries):
                    yield AckableMessage(
                        data=_message_of(task), ack=partial(deliveries.finish_and_wait, tag)
                    )

    def _accept(self, task: Task, tag: str, deliveries: Deliveries) -> bool:
        """Return whether this worker can run a task; if not, settle it here, because Taskiq would delete it."""
        try:
            message = self.formatter.loads(_message_of(task))
            message.parse_labels()
        except Exception as error:  # noqa: BLE001 - a formatter may raise any exception
            deliveries.quarantine(tag, f"this is not a Taskiq message: {error}")
            return False
        if self.find_task(message.task_name) is None:
            _log.warning(
                "%s is not imported here: task %s is left to others", message.task_name, task.id
            )
            deliveries.release(tag, UNKNOWN_TASK_DELAY_S)
            return False
        self._run_ends.expect(message.task_id, tag)
        return True

    def _on_run_end(self, tag: str) -> None:
        """Count a failed attempt if a run has ended without an acknowledgement."""
        if self._deliveries is not None and tag in self._deliveries:
            self._deliveries.retry(
                tag, "the run ended without an acknowledgement", UNACKED_RUNS_MAX
            )


def _value_of(message: bytes) -> Any:
    """Return a message as parsed JSON if possible, so that people can read it with ``raftq get``."""
    try:
        return json.loads(message, parse_constant=_reject_constant)
    except ValueError:
        return message


def _reject_constant(constant: str) -> None:
    raise ValueError(f"{constant} is not valid JSON")


def _message_of(task: Task) -> bytes:
    if isinstance(task.value_bytes, bytes):
        return task.value_bytes
    return json.dumps(task.value).encode()

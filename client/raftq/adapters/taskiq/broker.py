"""A Taskiq broker that stores each message as a raftq task.

A worker claims a task, and holds it until Taskiq acknowledges its message. What then becomes of the task:

- The function returns or raises: Taskiq acknowledges the message, and the task is deleted. To retry a function that
  raises, the application needs Taskiq's retry middleware, which sends a new message.
- The run aborts without an acknowledgement, for example because a middleware raises: the task is retried. After
  ``MAX_BROKEN_RUNS`` such runs it goes to the dead-letter queue.
- This worker does not know the function: the task is released for other workers.
- The value is not a Taskiq message: the task goes to the dead-letter queue.
"""

import json
import logging
from collections.abc import AsyncGenerator
from functools import partial
from typing import Any, Final

from taskiq import AckableMessage, AsyncBroker, BrokerMessage, TaskiqMessage

from raftq.adapters.deliveries import Deliveries
from raftq.adapters.names import function_header
from raftq.adapters.queue_order import configure_priority_order
from raftq.adapters.taskiq.connected import Connected
from raftq.adapters.taskiq.run_tracker import RunTracker
from raftq.adapters.taskiq.ticks import TICK_LABEL, SentTicks, Tick
from raftq.model.tasks import Insert, Task
from raftq.wire.durations import Duration, duration_s
from raftq.worker.outages import retry_until_resolved

WAIT_S: Final = 20  # how long one claim waits for a task
# Delay of a task that is released because this worker does not know its function.
UNKNOWN_TASK_DELAY_S: Final = 5
MAX_BROKEN_RUNS: Final = 5

_log = logging.getLogger("raftq.adapters")


class RaftqBroker(Connected, AsyncBroker):
    """Sends tasks to a cluster, and receives them.

    Args:
        url: the nodes; by default ``RAFTQ_URL``, or a node on this machine.
        queue: the queue for tasks without a label ``queue_name``. The workers of this broker listen to it.
        lease: if a worker dies, another one gets its tasks after this time.
    """

    def __init__(
        self, url: str | None = None, queue: str = "/taskiq", *, lease: Duration = "30s"
    ) -> None:
        super().__init__(url)
        self._queue = queue
        self._lease_s = duration_s(lease)
        self._sent_ticks = SentTicks(queue)
        self._deliveries: Deliveries | None = None
        self._run_tracker = RunTracker(on_end=self._retry_unless_acknowledged)
        self.add_middlewares(self._run_tracker)

    async def shutdown(self) -> None:
        """Release all held tasks, and close the connections."""
        if self._deliveries is not None:
            await self._deliveries.close()
            self._deliveries = None
        await super().shutdown()

    async def kick(self, message: BrokerMessage) -> None:
        """Insert a task. The labels ``queue_name``, ``priority`` and ``delay`` (in seconds) are applied to it.

        Several schedulers may send the same run of a schedule. Only the first of them inserts a task (see ``ticks``).
        """
        client, labels = self._require_client(), message.labels
        delay_s = float(labels.get("delay") or 0)
        insert = Insert(
            str(labels.get("queue_name") or self._queue),
            _value_of(message.message),
            delay=delay_s if delay_s > 0 else None,
            priority=int(labels.get("priority") or 0),
            headers=function_header(message.task_name),
        )
        if TICK_LABEL in labels:
            await self._sent_ticks.insert_once(client, Tick.from_label(labels[TICK_LABEL]), insert)
        else:
            await client.modify(inserts=[insert])

    async def listen(self) -> AsyncGenerator[AckableMessage, None]:
        """Claim tasks one at a time, and yield their messages. A claim is retried until a node responds."""
        client = self._require_client()
        # By default, claims ignore priorities and take tasks in random order.
        await configure_priority_order(client, self._queue)
        deliveries = self._deliveries = Deliveries(client, self._lease_s, self._open_client)
        claim = partial(client.claim, self._queue, lease=self._lease_s, wait=WAIT_S)
        description = f"a claim from {self._queue}"
        while True:
            sent_s = client.clock.monotonic()
            tasks = await retry_until_resolved(
                client.clock, description, lambda key: claim(idempotency_key=key)
            )
            for tag, task in (await deliveries.hold_claimed(tasks, sent_s)).items():
                if (message := self._parse_or_dead_letter(task, tag, deliveries)) is not None:
                    self._run_tracker.expect(message.task_id, tag)
                    acknowledge = partial(deliveries.finish_and_wait, tag)
                    yield AckableMessage(data=_message_of(task), ack=acknowledge)

    def _parse_or_dead_letter(
        self, task: Task, tag: str, deliveries: Deliveries
    ) -> TaskiqMessage | None:
        """Return a task's message if this worker can run it. If not, dead-letter or release the task, and return None.

        Taskiq must not get such a message, because it would acknowledge it without running it.
        """
        try:
            message = self.formatter.loads(_message_of(task))
            message.parse_labels()
        except Exception as error:  # noqa: BLE001 - a formatter may raise any exception
            deliveries.dead_letter(tag, f"this is not a Taskiq message: {error}")
            return None
        if self.find_task(message.task_name) is None:
            _log.warning(
                "%s is not imported here: task %s is left to others", message.task_name, task.id
            )
            deliveries.release(tag, UNKNOWN_TASK_DELAY_S)
            return None
        return message

    def _retry_unless_acknowledged(self, tag: str) -> None:
        """Retry a task whose run has ended, if it is still held. An acknowledged task is no longer held."""
        if self._deliveries is not None and tag in self._deliveries:
            self._deliveries.retry(tag, "the run ended without an acknowledgement", MAX_BROKEN_RUNS)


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

"""Taskiq schedule sources: one stores each schedule as a doc, the other one reads them from the labels of tasks.

Both label each task that they send with its tick, which identifies this run of the schedule. See ``ticks``.
"""

import contextlib
import hashlib
import logging
import time
from typing import Any

from taskiq import ScheduledTask, ScheduleSource
from taskiq.labels import parse_label, prepare_label
from taskiq.schedule_sources import LabelScheduleSource

from raftq.adapters.names import doc_id
from raftq.adapters.taskiq.connected import Connected
from raftq.adapters.taskiq.ticks import TICK_LABEL, Tick
from raftq.errors import DependencyError
from raftq.model.docs import DocInsert

PAGE_DOCS = 10_000  # the most docs that one request can list

_log = logging.getLogger("raftq.adapters")


class RaftqScheduleSource(Connected, ScheduleSource):
    """Stores schedules in a cluster.

    You can run any number of schedulers. With a ``RaftqBroker``, each scheduled run is still sent only once.

    Args:
        url: the nodes; by default ``RAFTQ_URL``, or a node on this machine.
        path: the schedules are docs in ``PATH/raftq-schedules``.
    """

    def __init__(self, url: str | None = None, path: str = "/taskiq") -> None:
        super().__init__(url)
        self._path = f"{path}/raftq-schedules"

    async def get_schedules(self) -> list[ScheduledTask]:
        """List all schedules. An invalid one is skipped, with a warning."""
        client, start = self._require_client(), ""
        # A dict drops duplicates: each page begins with the last doc of the page before.
        values: dict[str, dict[str, object]] = {}
        while True:
            docs = await client.docs(self._path, key_start=start, limit=PAGE_DOCS)
            values |= {doc.key: doc.value for doc in docs}
            if len(docs) < PAGE_DOCS:
                return [*filter(None, map(_schedule_of, values, values.values()))]
            start = docs[-1].key

    async def add_schedule(self, schedule: ScheduledTask) -> None:
        """Store a schedule, replacing any schedule with the same id.

        A one-off schedule needs an id that was not sent before, or Taskiq and the broker take it for a duplicate.
        """
        client, id_ = self._require_client(), doc_id(schedule.schedule_id)
        value = _value_of(schedule)
        while True:
            docs = await client.docs(self._path, id=id_)
            with contextlib.suppress(DependencyError):  # a concurrent write: read again and retry
                if docs:
                    await client.modify(doc_changes=[docs[0].change(value=value)])
                else:
                    await client.modify(
                        doc_inserts=[DocInsert(self._path, key=id_, value=value, id=id_)]
                    )
                return

    async def delete_schedule(self, schedule_id: str) -> None:
        """Delete a schedule if it exists."""
        client = self._require_client()
        while docs := await client.docs(self._path, id=doc_id(schedule_id), omit_values=True):
            with contextlib.suppress(DependencyError):
                await client.modify(doc_deletes=docs)

    def pre_send(self, task: ScheduledTask) -> None:
        """Label the task with its tick, so that the broker can drop duplicates from other schedulers."""
        task.labels[TICK_LABEL] = Tick.of(task, time.time()).label()

    async def post_send(self, task: ScheduledTask) -> None:
        """Delete a one-off schedule after its task was sent."""
        if task.cron is None and task.interval is None:
            await self.delete_schedule(task.schedule_id)


class RaftqLabelScheduleSource(LabelScheduleSource):
    """Reads the schedules of ``@broker.task(schedule=[…])``.

    With Taskiq's own source, every scheduler sends every scheduled task, and sends it again after a restart. With this
    source and a ``RaftqBroker``, each scheduled run is sent only once.
    """

    async def startup(self) -> None:
        """Read the labels. A schedule without an id gets a hash of its content, so all schedulers agree on the id."""
        await super().startup()
        # Taskiq has given a random id to each schedule that had none, so only the labels show which ids are explicit.
        tasks = self.broker.get_all_tasks().values()
        explicit_ids = {
            entry.get("schedule_id") for task in tasks for entry in task.labels.get("schedule", [])
        }
        schedules = [
            schedule if schedule.schedule_id in explicit_ids else _with_stable_id(schedule)
            for schedule in self.schedules.values()
        ]
        self.schedules = {schedule.schedule_id: schedule for schedule in schedules}

    def pre_send(self, task: ScheduledTask) -> None:
        """Label the task with its tick, so that the broker can drop duplicates from other schedulers."""
        task.labels[TICK_LABEL] = Tick.of(task, time.time()).label()


def _with_stable_id(schedule: ScheduledTask) -> ScheduledTask:
    text = schedule.model_dump_json(exclude={"schedule_id"})
    id_ = hashlib.blake2b(text.encode(), digest_size=16).hexdigest()
    return schedule.model_copy(update={"schedule_id": id_})


def _value_of(schedule: ScheduledTask) -> dict[str, object]:
    """Convert a schedule to JSON. Each label is stored with its type, because JSON would lose the type."""
    prepared = {name: prepare_label(value) for name, value in schedule.labels.items()}
    value: dict[str, object] = schedule.model_dump(mode="json", exclude={"labels"})
    return {**value, "labels": prepared}


def _schedule_of(key: str, value: Any) -> ScheduledTask | None:
    try:
        parsed = {name: parse_label(text, type_) for name, (text, type_) in value["labels"].items()}
        return ScheduledTask.model_validate({**value, "labels": parsed})
    except Exception as error:  # noqa: BLE001 - the doc can have any value
        _log.warning("the schedule %r is invalid, and is skipped: %r", key, error)
        return None

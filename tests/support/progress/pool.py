"""A pool of simulated worker slots, in virtual time."""

from collections import Counter
from collections.abc import Callable, Sequence
from itertools import count, groupby
from random import Random
from typing import Any, NamedTuple

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import PLAIN_TASK, WORKFLOW, batch_of
from raftq_cluster.core.outcomes import TaskRow
from tests.support.progress.store import HOUR_MS, QUEUE, Store
from tests.support.progress.timeline import Timeline
from tests.support.state_machine.task_table import change, claim, modify, target


class Load(NamedTuple):
    """A kind of job. It needs ``runs`` runs of about ``run_ms``, and waits for ``delay_ms`` between them."""

    group: str
    run_ms: int
    runs: int = 1
    delay_ms: int = 0
    fails: bool = False  # whether those waits are retries
    is_workflow: bool = False
    is_endless: bool = False  # whether another job replaces each one that ends
    priority: int = 0
    queue: str = QUEUE


class Pool:
    """Claims jobs for its free slots after each event, and keeps statistics per ``Load``. A batch takes one slot."""

    def __init__(self, seed: int, slots: int, order: str = "priority", **settings: Any) -> None:
        self.store = Store(seed, order=order, **settings)
        self.starts = Counter[Load]()
        self.finished = Counter[Load]()
        self.slot_ms = Counter[Load]()
        self._random = Random(f"runs {seed}")
        self._free = slots
        self._has_batches = "batch_size" in settings
        self._queues: tuple[str, ...] = ()
        self._loads: dict[str, Load] = {}
        self._numbers = count()
        self._timeline = Timeline(self.store)
        if "rate" in settings or "rate_per_group" in settings:
            # Wake up regularly to claim, because no event fires when a rate limit refills.
            self.every(250, lambda: None)

    def add(self, load: Load, jobs: int = 1) -> None:
        ids = [f"t{next(self._numbers)}" for _ in range(jobs)]
        kind = WORKFLOW if load.is_workflow else PLAIN_TASK
        insert = op.Insert(load.queue, "", group=load.group, priority=load.priority, kind=kind)
        self.store.do(modify(inserts=[insert._replace(id=id_) for id_ in ids]))
        self._loads |= dict.fromkeys(ids, load)
        self._queues = tuple(sorted({*self._queues, load.queue}))

    def every(self, ms: int, action: Callable[[], object]) -> None:
        action()
        self._timeline.after(ms, self.every, ms, action)

    def run(self, ms: int) -> None:
        until_ms = self.store.now_ms + ms
        self._fill()
        while self._timeline.run_next(until_ms):
            self._fill()
        self.store.now_ms = until_ms

    def _fill(self) -> None:
        if not (self._free and self._queues):
            return
        batches = self._queues if self._has_batches else ()
        asked = claim(*self._queues, lease_ms=9 * HOUR_MS, limit=self._free, batch_queues=batches)
        for _, run in groupby(
            self.store.do(asked).tasks, lambda row: batch_of(row.optional) or row.id
        ):
            rows = list(run)
            load = self._loads[rows[0].id]
            run_ms = round(load.run_ms * self._random.uniform(0.8, 1.2))
            self._free -= 1
            self.starts.update(self._loads[row.id] for row in rows)
            self.slot_ms[load] += run_ms
            self._timeline.after(run_ms, self._end_run, rows)

    def _end_run(self, rows: Sequence[TaskRow]) -> None:
        self._free += 1
        for row in rows:
            load = self._loads[row.id]
            if row.claims < load.runs:
                self._postpone(row, load)
                continue
            self.store.do(modify(deletes=[target(row)]))
            self.finished[load] += 1
            if load.is_endless:
                self.add(load)

    def _postpone(self, row: TaskRow, load: Load) -> None:
        release = change(row, arrival=op.DELAY, ms=load.delay_ms, attempt=row.attempt + load.fails)
        begins_journal = load.is_workflow and row.claims == 1
        appends = [op.Append(row.id, 1, 0, b"1")] if begins_journal else []
        self.store.do(modify(changes=[release], appends=appends))
        self._timeline.after(load.delay_ms, lambda: None)

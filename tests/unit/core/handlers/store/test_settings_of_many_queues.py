"""The queues of a pattern follow its settings step by step, in the same way on every node, and no client notices."""

from random import Random
from typing import Any

import pytest
from tests.support.samples import bounded
from tests.support.state_machine.task_table import TaskTable, claim, configure, modify

from raftq_cluster.codec.snapshots import decode_chunk, encode_chunk
from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.core.field_types import OptionalFields
from raftq_cluster.core.handlers.store import queue_settings
from raftq_cluster.core.restore import restore
from raftq_cluster.core.snapshots.snapshot import QUEUE
from raftq_cluster.core.state import MachineError

QUEUES = [f"/a{number}" for number in range(9)]
SOME = 2
# Each of these catches a snapshot that has the outdated queues in another order, which few seeds do.
SEEDS = bounded([4, 9, 11, 13, 18], range(20))
CHOICES: dict[str, list[Any]] = {
    "order": ["fifo", "priority"],
    "paused": [True, False],
    "lease_ms": [5, 500],
    "max_running": [1, 3],
    "max_tasks": [2, 9],
}
NONE = {"order": None, "paused": None, "lease_ms": None}
OF_LIMITS: dict[str, list[Any]] = {
    "order": ["fifo", "priority", "random"],
    "rate": ["1/s", "20/s"],
    "max_running_per_group": [1, 2],
    "rate_per_group": ["1/s", "20/s"],
    "max_expired_leases": [1, 2],
}


@pytest.fixture(autouse=True)
def few_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let an entry change two queues."""
    monkeypatch.setattr(queue_settings, "MAX_UPDATED", SOME)


@pytest.fixture
def table() -> TaskTable:
    table = TaskTable()
    for name in QUEUES:
        table.insert(name, f"in{name}")
    return table


def old_queues(table: TaskTable) -> list[str]:
    """Name the queues that do not follow their settings yet."""
    resolve = table.machine.settings.resolve
    return [
        name for name, queue in table.machine.queues.items() if queue.effective != resolve(name)
    ]


def test_configure_updates_bounded_number_of_queues_per_entry(table: TaskTable) -> None:
    table.configure("/a*", paused=True)
    left = [len(old_queues(table))]
    while table.machine.is_behind():
        table.pass_ms(0)
        left.append(len(old_queues(table)))
    assert left == [7, 5, 3, 1, 0]


def test_configure_applies_immediately_to_accessed_queue(table: TaskTable) -> None:
    table.configure("/a*", paused=True, order="fifo")
    assert table.claim(*QUEUES, limit=9) == ()
    table.configure("/a*", lease_ms=7)
    last = QUEUES[-1]
    assert table.machine.claim_needs_entry([last], table.now_ms)
    assert table.claim_one(last, lease_ms=None).at == table.now_ms + 7
    table.configure("/a*", order="priority")
    table.delete(table.task(f"in{last}"))
    assert last not in old_queues(table)


def test_lease_expiry_uses_pending_settings(table: TaskTable) -> None:
    last = QUEUES[-1]
    table.claim(last, lease_ms=500)
    table.do(op.Configure(None, "", "/a*", op.Settings(max_expired_leases=1)))
    assert last in old_queues(table)
    table.pass_ms(500)
    assert table.task(f"in{last}").queue == f"{last}/err"


def test_queues_query_shows_pending_settings(table: TaskTable) -> None:
    table.now_ms += 60_000
    table.configure("/a*", paused=True, order="fifo")
    for found in (table.queues(*QUEUES), table.ask(queries.StuckQueues(table.now_ms, 99))):
        assert sorted((row.name, row.tasks, row.paused, row.order) for row in found) == [
            (name, 1, True, "fifo") for name in QUEUES
        ]


def test_resume_of_many_queues_announces_each(table: TaskTable) -> None:
    table.configure("/a*", paused=True)
    while table.machine.is_behind():
        table.pass_ms(0)
    table.configure("/a*")
    told = dict(table.ready)
    while table.machine.is_behind():
        table.pass_ms(0)
        told |= table.ready
    assert told == dict.fromkeys(QUEUES, 1)


@pytest.mark.parametrize("seed", SEEDS)
def test_incremental_configure_matches_immediate_configure(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    random = Random(seed)
    table, at_once = TaskTable(seed), TaskTable(seed)
    for one in (table, at_once):
        # A random order depends on all claims before.
        one.configure("*", order="fifo")
    for step in range(80):
        operations = _anything(random, table, step, CHOICES)
        monkeypatch.setattr(queue_settings, "MAX_UPDATED", SOME)
        outcomes = table.entry(*operations)
        monkeypatch.setattr(queue_settings, "MAX_UPDATED", 99)
        assert at_once.entry(*operations) == outcomes
        # The estimate of claimable tasks follows when a queue has been updated.
        found, expected = (
            [row._replace(claimable=0, demand=0, claimable_since=None) for row in it.queues("/")]
            for it in (table, at_once)
        )
        assert found == expected


@pytest.mark.parametrize("choices", [CHOICES | OF_LIMITS, {"rate": ["1/s"]}], ids=["all", "rate"])
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.slow
def test_incremental_configure_is_deterministic_across_restore(
    seed: int, choices: dict[str, list[Any]]
) -> None:
    random = Random(seed)
    table, copy = TaskTable(seed), TaskTable(seed)
    for step in range(80):
        operations = _anything(random, table, step, choices)
        passed_ms = random.choice([0, 0, 9, 700])
        for one in (table, copy):
            one.now_ms += passed_ms
        assert table.entry(*operations) == copy.entry(*operations)
        assert (table.ready, table.machine.applied_hash) == (copy.ready, copy.machine.applied_hash)
        if random.random() < 0.3:
            chunks = [encode_chunk(chunk) for chunk in table.machine.snapshot()]
            copy.machine = restore(map(decode_chunk, chunks))
    assert table.machine.digest() == copy.machine.digest()


def test_restore_keeps_pending_rate_token_wakeups(table: TaskTable) -> None:
    rate = op.Configure(None, "", "*", op.Settings(**NONE, rate="1/s"))
    last = QUEUES[-1]
    table.insert(last)
    table.do(rate)
    while table.machine.is_behind():
        table.pass_ms(0)
    table.claim_one(last)
    table.configure("*")
    table.pass_ms(2_000)
    copy = restore(table.machine.snapshot())
    for operation in (rate, op.Tick(), op.Tick()):
        entry = (copy.index + 1, table.now_ms, 1, [[operation]])
        assert copy.apply(*entry) == table.machine.apply(*entry)


def _anything(
    random: Random, table: TaskTable, step: int, choices: dict[str, list[Any]]
) -> list[Any]:
    tasks = table.machine.tasks
    deletes = [
        op.Target(id_, tasks[id_].version)
        for id_ in random.sample(sorted(tasks), min(2, len(tasks)))
    ]
    groups = ["", "x", "y"] if "rate" in choices else [""]
    inserts = [
        op.Insert(random.choice(QUEUES), f"{step}.{n}", priority=n % 3, group=random.choice(groups)) for n in range(4)
    ]  # fmt: skip
    found = [
        modify(inserts=inserts),
        modify(deletes=deletes),
        claim(random.choice(QUEUES), limit=random.choice([1, 3])),
    ]
    if random.random() < 0.3:
        pattern = random.choice(["*", "/a*", "/a1*", "/a2"])
        fields = {
            name: random.choice(values if name == "order" else [None, *values])
            for name, values in choices.items()
        }
        found.append(op.Configure(None, "", pattern, op.Settings(**{**NONE, **fields})))
    return random.sample(found, len(found))


def test_restore_rejects_old_settings_of_unknown_queue(table: TaskTable) -> None:
    table.configure("/a*", paused=True)
    records = [record for chunk in table.machine.snapshot() for record in chunk]
    last = next(n for n, record in enumerate(records) if record[:2] == (QUEUE, QUEUES[-1]))
    end = (records[-1][0], last)
    with pytest.raises(MachineError, match="old settings"):
        restore([[*records[:last], end]])


def test_queue_dropped_before_rate_removal_awaits_no_token(table: TaskTable) -> None:
    table.do(configure("/a*", rate="1/s"))
    while table.machine.is_behind():
        table.pass_ms(0)
    table.delete(table.claim_one("/a8"))
    table.insert("/a8", "without a token", optional=OptionalFields(expires_ms=10))
    table.configure("/a*")
    table.pass_ms(10)
    assert "/a8" not in table.machine.queues
    while table.machine.pending_patterns:
        table.pass_ms(0)
    table.do(configure("/b", rate="1/s"))
    table.pass_ms(1_000)  # the time of the token
    assert not table.machine.is_behind()

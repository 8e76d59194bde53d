"""The chain: equal for equal histories, and different for ever after any difference in what came of them."""

import pytest
from tests.support.state_machine.mutants import planted
from tests.support.state_machine.task_table import TaskTable, claim, modify, target

from raftq_cluster.core import operations as op
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.restore import restore

MAX_CHAIN = 2**64 - 1


def pair(bug: str = "") -> tuple[TaskTable, TaskTable]:
    right, other = TaskTable(), TaskTable()
    if bug:
        other.machine = planted(bug)
    return right, other


def chains(*tables: TaskTable) -> set[int]:
    return {table.machine.applied_hash for table in tables}


def test_applied_hash_changes_with_every_entry_even_empty() -> None:
    table = TaskTable()
    seen = {table.machine.applied_hash}
    for _ in range(3):
        table.entry()
        seen.add(table.machine.applied_hash)
    assert len(seen) == 4
    assert all(0 <= chain <= MAX_CHAIN for chain in seen)


@pytest.mark.parametrize(
    "other",
    [
        {"index": 2},
        {"now_ms": 6},
        {"seed": 8},
        {"segments": [[op.Tick()], []]},
        {"segments": [[op.Tick(), op.Tick()]]},
        {"checksum": 1},
    ],
    ids=lambda other: next(iter(other)),
)
def test_applied_hash_depends_on_every_entry_field(other: dict[str, object]) -> None:
    one, two = Machine(), Machine()
    entry = {"index": 1, "now_ms": 5, "seed": 7, "segments": [[op.Tick()]], "checksum": 0}
    one.apply(**entry)
    two.apply(**(entry | other))
    assert one.applied_hash != two.applied_hash


def test_applied_hash_covers_index_and_bytes_of_non_machine_entry() -> None:
    machines = [Machine() for _ in range(4)]
    for machine, entry in zip(machines, [(1, 2), (1, 2), (1, 3), (2, 2)], strict=True):
        machine.skip_entry(*entry)
    assert machines[0].applied_hash == machines[1].applied_hash
    assert len({machine.applied_hash for machine in machines} | {0}) == 4


@pytest.mark.parametrize("seed", [2**64 - 1, 0])
@pytest.mark.parametrize("now_ms", [2**64 - 1, 0, 2**70])
def test_applied_hash_stays_in_range_for_huge_numbers(seed: int, now_ms: int) -> None:
    machine = Machine()
    machine.apply(1, now_ms, seed, [], 2**70)
    assert 0 <= machine.applied_hash <= MAX_CHAIN


def test_applied_hash_detects_lost_idempotency_key() -> None:
    tables = pair("loses a key")
    for table in tables:
        table.do(modify(inserts=[op.Insert("/q", "a")], key="k"))
    assert len(chains(*tables)) == 2


def test_applied_hash_detects_different_claim_choice() -> None:
    tables = pair("chooses another task")
    for table in tables:
        table.insert("/q", "a")
        table.insert("/q", "b")
    assert len(chains(*tables)) == 1
    for table in tables:
        table.claim("/q")
    assert len(chains(*tables)) == 2


def test_applied_hash_detects_skipped_lease_expiry() -> None:
    tables = pair("skips an expiry")
    for table in tables:
        table.insert("/q", "a")
        table.claim("/q", lease_ms=10)
    assert len(chains(*tables)) == 1
    for table in tables:
        table.pass_ms(5_000)
    assert len(chains(*tables)) == 2


def test_applied_hash_detects_one_sided_change_or_rejection() -> None:
    for doing in (
        modify(inserts=[op.Insert("/q", "b")]),
        modify(changes=[op.Change("a", 0, attempt=1)]),
        modify(deletes=[op.Target("a", 0)]),
        modify(depends=[op.Target("a", 1)]),
    ):
        right, other = pair()
        for table in (right, other):
            table.insert("/q", "a")
        other.machine.__class__ = type(planted("does not modify"))
        for table in (right, other):
            table.do(doing)
        assert len(chains(right, other)) == 2, doing


def test_applied_hash_detects_swapped_claims() -> None:
    tables = pair()
    for table in tables:
        for id_ in ("a", "b"):
            table.insert("/q", id_)
    tables[1].machine.queues["/q"].ready._items.reverse()
    for place, task in enumerate(tables[1].machine.queues["/q"].ready):
        task.pos = place
    for table in tables:
        table.entry(claim("/q", claimant="w1"), claim("/q", claimant="w2"))
    assert len(chains(*tables)) == 2


def test_digest_detects_wrong_stored_value_that_applied_hash_misses() -> None:
    tables = pair("keeps a wrong value")
    for table in tables:
        table.insert("/q", "a", value=b"12")
    assert len(chains(*tables)) == 1
    assert tables[0].machine.digest() != tables[1].machine.digest()


def test_applied_hash_continues_across_restore() -> None:
    table, twin = pair()
    for one in (table, twin):
        row = one.insert("/q", "a")
        one.claim("/q")
    twin.machine = restore(table.machine.snapshot())
    assert len(chains(table, twin)) == 1
    for one in (table, twin):
        one.do(modify(deletes=[target(row)._replace(version=1)]))
        one.pass_ms(60_000)
    assert len(chains(table, twin)) == 1

"""Files that somebody made up: whatever passes the check of shapes, the machine refuses or lives with."""

from random import Random
from typing import Any

import pytest
from tests.support.samples import bounded
from tests.support.state_machine import moves
from tests.support.state_machine.doc_table import DocTable
from tests.support.state_machine.machine_pair import Pair
from tests.support.state_machine.moves import Cut, cut
from tests.support.state_machine.task_table import START_MS
from tests.unit.core.handlers.store.import_states import full

from raftq_cluster.codec.checks import check_export
from raftq_cluster.codec.errors import CodecError
from raftq_cluster.core.handlers.store import state_import
from raftq_cluster.core.outcomes import Imported, Refused, TaskRow
from raftq_cluster.core.restore import restore
from raftq_cluster.core.snapshots.snapshot import DOC_SET, QUEUE, READY, WAITING
from raftq_cluster.core.tables.indexes.job_links import BLOCKED_FROM_MS

pytestmark = pytest.mark.adds_no_coverage

Q: Any = (QUEUE, "/a", 1, False)
IDS = tuple(f"t{number}" for number in range(10))
STRANGE = (
    None, True, 0, 1, 2, 7, -1, 2**31, 2**53, -(2**53), "", "/a", "t0", "w1", "k1", "fifo", "priority", b"", b"1",
    (), START_MS, START_MS + 61_000, START_MS - 10**9, 1 << 40,
)  # fmt: skip


def forged(record: Any, random: Random) -> Any:
    """Put something strange into a record, at any depth."""
    place = random.randrange(len(record))
    item = record[place]
    if isinstance(item, tuple) and item and random.random() < 0.9:
        item = forged(item, random)
    else:
        item = random.choice(STRANGE)
    return (*record[:place], item, *record[place + 1 :])


def is_of_good_shape(record: Any) -> bool:
    try:
        check_export([record])
    except CodecError:
        return False
    return True


def made_up(random: Random) -> Cut:
    """Parts of a true state in which something was changed, doubled, left out or put elsewhere."""
    pair = Pair(random.choice, IDS)
    for _ in range(25):
        pair.entry(random.getrandbits(64))
    whole = cut(pair.machine if random.random() < 0.7 else full().machine)
    records = [record for part in whole.cut for record in part] or [Q]
    for _ in range(random.choice((0, 1, 1, 2, 10))):
        place = random.randrange(len(records))
        other = forged(records[place], random)
        if is_of_good_shape(other):
            records[place] = other
        if random.random() < 0.3:
            records.insert(random.randrange(len(records)), random.choice(records))
        if random.random() < 0.3 and len(records) > 1:
            records.pop(random.randrange(len(records)))
    state = Cut([], "0" * 32)
    state.seq = random.choice((10**6, 2**53))
    edge = random.randrange(1, len(records) + 1)
    rest, context = records[edge:], [item for item in records[:edge] if item[0] in (QUEUE, DOC_SET)]
    state.cut = [records[:edge], [*context[-1:], *rest]]
    return state


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, bounded(160, 400), 20))
def test_import_rejects_or_tolerates_forged_file(first: int) -> None:
    for seed in range(first, first + 20):
        random = Random(seed)
        state = made_up(random)
        table = DocTable()
        outcomes = [table.do(step) for step in state.steps()]
        if isinstance(outcomes[-1], Refused):
            assert outcomes[-1].code == state_import.REFUSED
            assert table.do(moves.abandon()).parts < len(state.cut)
            continue
        assert outcomes[-1] == Imported(2)
        live(table, random)


@pytest.mark.parametrize(("kind", "claimant"), [(READY, ""), (WAITING, "w1")])
def test_import_rejects_blocked_task_that_is_ready_or_claimed(kind: int, claimant: str) -> None:
    row = TaskRow("t", 1, "/a", BLOCKED_FROM_MS, b"", 0, claimant, 1, 0, 0, "", 1, 1, 0, after="u")
    records: Any = [Q, (kind, 1, row.stored())]
    state, table = Cut([], "0" * 32), DocTable()
    state.seq, state.cut = 1, [records]
    outcomes = [table.do(step) for step in state.steps()]
    assert "has dependencies but is not blocked" in outcomes[1].detail
    assert not table.machine.tasks


def test_import_rejection_of_blocked_task_is_deterministic_across_restore() -> None:
    row = TaskRow("t", 0, "/a", START_MS + 1_000, b"", 0, "", 0, 0, 0, "", 1, 1, 0, after="u")
    records: Any = [Q, (WAITING, 1, row.stored())]
    state, table = Cut([], "0" * 32), DocTable()
    state.seq, state.cut = 1, [records]
    outcomes = [table.do(step) for step in state.steps()]
    assert "has dependencies but is not blocked" in outcomes[1].detail
    original, restored = table.machine, restore(table.machine.snapshot())
    for machine in (original, restored):
        machine.apply(machine.index + 1, machine.now_ms, 0, [])
    assert restored.applied_hash == original.applied_hash


def live(table: DocTable, random: Random) -> None:
    """Go on with what is there: an exception would have stopped every node."""
    maker = Pair(random.choice, IDS).maker
    for number in range(40):
        table.now_ms += random.choice((0, 1, 900, 61_000, 301_000))
        maker.model.now_ms = table.now_ms
        maker.model.rows = {row.id: row for row in table.tasks(ids=list(table.machine.tasks)[:50])}
        table.entry(*[maker.operation() for _ in range(3)])
        if number % 10 == 0:
            restored = restore([list(chunk) for chunk in table.machine.snapshot(50)])
            assert restored.digest() == table.machine.digest()
            table.machine = restored
    table.queues()
    table.pass_ms(10**10)

"""Docs under random operations: what must hold in every state, and of a machine that came from a snapshot."""

from random import Random

import pytest
from tests.support.samples import bounded
from tests.support.state_machine.doc_operations import STEPS_MS, Maker
from tests.support.state_machine.task_table import START_MS

from raftq_cluster.core.machine import Machine
from raftq_cluster.core.restore import restore
from raftq_cluster.core.tables.docs import SET_BYTES

pytestmark = pytest.mark.adds_no_coverage


def check(machine: Machine) -> None:
    """Compare what the store counts with what is in it."""
    store = machine.docs
    sets = list(store.sets())
    size = sum(SET_BYTES + len(docs.key) for docs in sets)
    size += sum(doc.size_bytes() for docs in sets for doc in docs.docs.values())
    assert store.size_bytes == size
    assert store._empty == sum(not docs.docs for docs in sets)
    for docs in sets:
        for id_, doc in docs.docs.items():
            assert (doc.id, doc.key) == (id_, docs.key)
            assert docs.namespace.docs[id_] is doc
    due = {item for item in store.deletion_heap if store._set_to_delete(item)}
    assert len(due) == store._empty


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(bounded(4, 12)))
def test_doc_operations_are_deterministic_across_restore(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftq_cluster.core.tables.docs.MAX_EMPTY_SETS_KEPT", 2)
    monkeypatch.setattr("raftq_cluster.core.tables.docs.MAX_STALE_DELETIONS", 2)
    random = Random(seed)
    machine, now_ms = Machine(), START_MS
    twin: Machine | None = None
    maker = Maker(machine, random)
    for index in range(1, 400):
        now_ms += random.choice(STEPS_MS)
        operations = [maker.operation() for _ in range(random.randrange(1, 3))]
        applied = machine.apply(index, now_ms, index, [operations])
        if twin is not None:
            assert twin.apply(index, now_ms, index, [operations]) == applied
            assert twin.digest() == machine.digest()
        check(machine)
        if index % 40 == 0:
            snapshot = machine.snapshot(3)
            twin = restore(list(snapshot))
            assert twin.digest() == machine.digest()
            check(twin)

"""A backup can be imported although workers of the lost cluster still ask the new one."""

from typing import Any

import pytest
from tests.support.state_machine import moves
from tests.support.state_machine.moves import cut
from tests.support.state_machine.task_table import modify
from tests.unit.core.handlers.store.import_states import fresh, full, refused

from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers.store import state_import
from raftq_cluster.core.outcomes import Imported, Refused
from raftq_cluster.core.patterns import DELETIONS_NAMESPACE
from raftq_cluster.core.tables import settings


def test_import_ignores_keys_of_rejected_requests() -> None:
    state, finished = (
        cut(full().machine),
        modify(deletes=[op.Target("x", 1)], key="k", fingerprint=b"8 bytes."),
    )
    target = fresh()
    assert isinstance(target.do(finished), Refused)  # sent by a worker of the lost cluster
    assert target.do(moves.begin(state)) == Imported(0)
    target = fresh()
    row = target.do(
        modify(inserts=[op.Insert("/a", "x")], key="k", fingerprint=b"8 bytes.")
    ).inserted[0]
    target.delete(row)
    assert "1 idempotency keys" in refused(target.do(moves.begin(state)))


def test_import_end_paused_pauses_all_queues() -> None:
    source = fresh()
    for pattern, is_paused in (("/open", False), ("/broken", True)):
        source.do(op.Configure(None, "", pattern, op.Settings(paused=is_paused)))
    for queue in ("/open", "/broken", "/a"):
        source.insert(queue)
    target, state = fresh(), cut(source.machine)
    end = moves.end(state)._replace(step="end_paused")
    for step in [*state.steps()[:-1], end]:
        assert isinstance(target.do(step), Imported)
    assert target.claim("/a", "/open", "/broken") == ()
    target.do(op.Configure(None, "", "*", op.Settings(paused=False)))
    assert {row.queue for row in target.claim("/a", "/open", "/broken", limit=3)} == {"/a", "/open"}


def test_import_end_paused_retry_does_not_pause_again() -> None:
    source = fresh()
    source.insert("/a")
    target, state = fresh(), cut(source.machine)
    end = moves.end(state)._replace(step="end_paused")
    for step in [*state.steps()[:-1], end]:
        target.do(step)
    target.configure("*", paused=False)
    assert isinstance(target.do(end), Imported)
    assert target.claim("/a")


def test_import_end_paused_fails_at_pattern_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(settings, "MAX_PATTERNS", 1)
    source = fresh()
    source.do(op.Configure(None, "", "/a", op.Settings(paused=True)))
    target, state = fresh(), cut(source.machine)
    for step in state.steps()[:-1]:
        target.do(step)
    end = moves.end(state)
    assert "too many patterns" in refused(target.do(end._replace(step="end_paused")))
    assert isinstance(target.do(end), Imported)


def test_import_end_paused_without_import_pauses_nothing() -> None:
    target = fresh()
    assert isinstance(
        target.do(moves.end(cut(full().machine))._replace(step="end_paused")), Refused
    )
    assert target.machine.settings.rows() == []


def test_import_end_paused_with_missing_parts_pauses_nothing() -> None:
    target, state = fresh(), cut(full().machine)
    target.do(moves.begin(state))
    assert "parts were received" in refused(target.do(moves.end(state)._replace(step="end_paused")))
    assert target.machine.settings.rows() == []


def test_import_replace_overwrites_existing_state() -> None:
    source = fresh()
    source.insert("/a", "saved")
    target, state = full(), cut(source.machine)
    replace = moves.begin(state)._replace(step="replace")
    for step in [replace, *state.part_steps(), replace, moves.end(state)]:  # a step may be repeated
        assert isinstance(target.do(step), Imported)
    assert cut(target.machine).digest() == state.digest()
    assert [row.id for row in target.claim("/a")] == ["saved"]


def test_import_replace_retry_keeps_later_writes() -> None:
    target, state = fresh(), cut(full().machine)
    replace = moves.begin(state)._replace(step="replace")
    for step in [replace, *state.steps()[1:]]:
        target.do(step)
    target.insert("/a", "newer")
    assert "imported here already" in refused(target.do(replace))
    assert "newer" in target.machine.tasks


def test_import_suppresses_lease_extension_after_outage() -> None:
    source = fresh()
    source.insert("/a", "held")
    source.claim("/a", lease_ms=1_000)
    target, state = fresh(), cut(source.machine)
    for step in state.steps()[:-1]:
        target.do(step)
    target.machine.grace.interrupt()
    target.pass_ms(2_000)
    assert cut(target.machine).digest() == state.digest()


def with_deletions(*ids: str) -> Any:
    table = fresh()
    inserts = [op.DocInsert(DELETIONS_NAMESPACE, id_, "", id_, value=b"{}") for id_ in ids]
    table.do(op.Modify(None, "", more=op.More(op.DocParts(inserts))))
    return table


@pytest.mark.parametrize("step", [state_import.BEGIN, state_import.REPLACE])
def test_import_adds_the_history_deletions_of_the_file_to_those_of_the_store(step: str) -> None:
    target, state = with_deletions("own", "both"), cut(with_deletions("both", "file").machine)
    for operation in [moves.begin(state)._replace(step=step), *state.steps()[1:]]:
        assert isinstance(target.do(operation), Imported)
    assert set(target.machine.docs.namespaces[DELETIONS_NAMESPACE].docs) == {"own", "both", "file"}
    assert cut(target.machine).state_digest == state.state_digest

"""A backup can be imported although workers of the lost cluster still ask the new one."""

import pytest
from tests.support.state_machine import moves
from tests.support.state_machine.task_table import modify
from tests.unit.core.test_state_import import cut, fresh, full, refused

from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers import state_import
from raftq_cluster.core.outcomes import Imported, Refused


def test_what_was_refused_here_does_not_stand_in_the_way_of_an_import() -> None:
    state, finished = (
        cut(full().machine),
        modify(deletes=[op.Target("x", 1)], key="k", mark=b"8 bytes."),
    )
    target = fresh()
    assert isinstance(target.do(finished), Refused)  # sent by a worker of the lost cluster
    assert target.do(moves.begin(state)) == Imported(0)
    target = fresh()
    row = target.do(modify(inserts=[op.Insert("/a", "x")], key="k", mark=b"8 bytes.")).inserted[0]
    target.delete(row)
    assert "1 idempotency keys" in refused(target.do(moves.begin(state)))


def test_an_import_can_end_with_all_queues_paused() -> None:
    source = fresh()
    for pattern, is_paused in (("/open", False), ("/broken", True)):
        source.do(op.Configure(op.CONFIGURE, "", b"", pattern, None, is_paused, None))
    for queue in ("/open", "/broken", "/a"):
        source.insert(queue)
    target, state = fresh(), cut(source.machine)
    end = moves.end(state)._replace(step="end_paused")
    for step in [*state.steps()[:-1], end]:
        assert isinstance(target.do(step), Imported)
    assert target.claim("/a", "/open", "/broken") == ()
    target.do(op.Configure(op.CONFIGURE, "", b"", "*", None, False, None))
    assert {row.queue for row in target.claim("/a", "/open", "/broken", limit=3)} == {"/a", "/open"}


def test_a_repeated_end_does_not_pause_what_was_resumed_since_the_first() -> None:
    source = fresh()
    source.insert("/a")
    target, state = fresh(), cut(source.machine)
    end = moves.end(state)._replace(step="end_paused")
    for step in [*state.steps()[:-1], end]:
        target.do(step)
    target.configure("*", paused=False)
    assert isinstance(target.do(end), Imported)
    assert target.claim("/a")


def test_an_import_does_not_end_paused_if_no_pattern_can_be_added(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(state_import, "PATTERNS_MAX", 1)
    source = fresh()
    source.do(op.Configure(op.CONFIGURE, "", b"", "/a", None, True, None))
    target, state = fresh(), cut(source.machine)
    for step in state.steps()[:-1]:
        target.do(step)
    end = moves.end(state)
    assert "too many patterns" in refused(target.do(end._replace(step="end_paused")))
    assert isinstance(target.do(end), Imported)


def test_nothing_is_paused_if_there_is_no_import_to_end() -> None:
    target = fresh()
    assert isinstance(
        target.do(moves.end(cut(full().machine))._replace(step="end_paused")), Refused
    )
    assert target.machine.settings.rows() == []


def test_nothing_is_paused_if_parts_are_missing() -> None:
    target, state = fresh(), cut(full().machine)
    target.do(moves.begin(state))
    assert "parts came" in refused(target.do(moves.end(state)._replace(step="end_paused")))
    assert target.machine.settings.rows() == []


def test_an_import_can_replace_all_that_programs_have_written_meanwhile() -> None:
    source = fresh()
    source.insert("/a", "saved")
    target, state = full(), cut(source.machine)
    replace = moves.begin(state)._replace(step="replace")
    for step in [replace, *state.part_steps(), replace, moves.end(state)]:  # a step may be repeated
        assert isinstance(target.do(step), Imported)
    assert cut(target.machine).digest() == state.digest()
    assert [row.id for row in target.claim("/a")] == ["saved"]


def test_a_repeated_replacement_does_not_delete_what_was_done_since_the_first() -> None:
    target, state = fresh(), cut(full().machine)
    replace = moves.begin(state)._replace(step="replace")
    for step in [replace, *state.steps()[1:]]:
        target.do(step)
    target.insert("/a", "newer")
    assert "imported here already" in refused(target.do(replace))
    assert "newer" in target.machine.tasks


def test_an_outage_during_an_import_extends_no_lease_because_the_digest_would_differ() -> None:
    source = fresh()
    source.insert("/a", "held")
    source.claim("/a", lease_ms=1_000)
    target, state = fresh(), cut(source.machine)
    for step in state.steps()[:-1]:
        target.do(step)
    target.machine.grace.interrupt()
    target.pass_ms(2_000)
    assert cut(target.machine).digest() == state.digest()

"""What a node concludes from each reply of the database. The replies are scripted, so no server is needed."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
import pytest_asyncio
from tests.support.postgres.unconnected import marker, row_of, unconnected_node
from tests.support.state_machine.task_table import claim, modify

from raftq_cluster.backends.api import BackendError
from raftq_cluster.backends.postgres import log_connection
from raftq_cluster.backends.postgres.backend import REQUEST_TIMEOUT_S, PostgresBackend
from raftq_cluster.backends.postgres.batches import Batch, pack_proposals
from raftq_cluster.backends.postgres.log_connection import INBOX, LogConnection, NotInLogError
from raftq_cluster.backends.sinks import discard_outcomes
from raftq_cluster.core import operations as op
from raftq_cluster.core.queries import Time

pytestmark = pytest.mark.asyncio
INSERT = modify(inserts=[op.Insert("/a", "t")])
IMPORT = op.Import("begin", "file")


@pytest_asyncio.fixture
async def node() -> PostgresBackend:
    """A running node without background loops. Its reads find no entries, and its inbox is not due."""
    node = unconnected_node()
    node._is_running = True
    node._connection = Mock(LogConnection)
    node._connection.open.return_value = False
    node._connection.read.return_value = []
    node._connection.newest_ms.return_value = 0
    node._inbox = Mock(may_have_tasks=False, seen="seen", read=AsyncMock())
    node._inbox.is_due.return_value = False
    node._values.check = node._compact = node._reload_snapshot = AsyncMock()
    return node


def batch_of(operation: op.Operation) -> Batch:
    return Batch(pack_proposals([operation], 0, discard_outcomes), 0)


@pytest.mark.parametrize("was_sent", [False, True])
@pytest.mark.parametrize("inbox_batch", [None, "tasks"])
@pytest.mark.parametrize("reply", ["logged", "logged and full", "full", "refused"])
async def test_append_draws_only_safe_conclusions(node, monkeypatch, reply, inbox_batch, was_sent):
    monkeypatch.setattr(log_connection, "MAX_ROWS", 1 if "full" in reply else 2)
    node._batch = batch = batch_of(INSERT)
    batch.sent_after = 0 if was_sent else None
    node._connection.append.return_value = [row_of(batch) if "logged" in reply else marker(1)]
    is_caught_up = await node._append_and_apply(batch, inbox_batch, None)
    assert is_caught_up == (reply == "logged" and not (was_sent and inbox_batch))
    assert batch.sent_after == (None if reply == "refused" and not was_sent else 0)
    assert node._inbox.advance.called == bool("logged" in reply and inbox_batch and not was_sent)


async def test_batch_that_may_be_in_the_log_is_not_replaced_by_waiting_writes(node):
    assert node._current_batch() is None
    node._batch = sent = batch_of(INSERT)
    node.submit([op.Tick()], discard_outcomes)
    assert node._current_batch() is sent


async def test_empty_claim_is_answered_after_a_read_that_checks_the_inbox(node):
    sink = Mock()
    node._connection.read.side_effect = [[marker(0, INBOX)], []]
    node.submit([claim("/a")], sink)
    assert not await node._step()
    sink.assert_not_called()
    assert await node._step()
    node._connection.read.assert_awaited_with(node._position, "seen")
    index, (outcome,) = sink.call_args.args
    assert (index, outcome.tasks) == (0, ())


async def test_node_has_not_caught_up_after_a_reload(node):
    node._connection.read.side_effect = NotInLogError
    assert not await node._step()


@pytest.mark.parametrize(
    "cause", ["import", "uploaded import", "unfinished import", "full store", "stop", ""]
)
async def test_sql_inserts_stay_in_the_inbox(node, cause):
    uploaded = op.Uploaded("upload", [], IMPORT)
    node._batch = batch_of({"import": IMPORT, "uploaded import": uploaded}.get(cause, INSERT))
    if cause == "unfinished import":
        node._apply_row(row_of(batch_of(IMPORT)))
    node._is_full = lambda: cause == "full store"
    node._is_running = cause != "stop"
    node._inbox.is_due.return_value = True
    node._append_and_apply = AsyncMock()
    await node._step()
    assert node._inbox.read.called == (not cause)


@pytest.mark.parametrize("work", ["write", "retry", "read", "inbox", ""])
async def test_loop_sleeps_only_if_no_work_is_left(node, work):
    node._step = AsyncMock(side_effect=asyncio.CancelledError)
    node._waiting += batch_of(INSERT).proposals * (work == "write")
    node._batch = batch_of(INSERT) if work == "retry" else None
    node._readers += [asyncio.Future()] * (work == "read")
    node._inbox.may_have_tasks = work == "inbox"
    running = asyncio.create_task(node._run())
    await asyncio.sleep(0)
    running.cancel()
    assert node._step.called == bool(work)


async def test_stopped_loop_tells_reads_that_they_are_not_fresh(node):
    node._is_running = False
    reader = node._add_reader()
    await node._run()
    assert reader.result() is False


async def test_write_and_read_fail_after_the_request_timeout(node):
    sink = Mock()
    node.submit([INSERT], sink)
    enforcing = asyncio.create_task(node._enforce_timeouts())
    reading = asyncio.create_task(node.read(Time()))
    await asyncio.sleep(REQUEST_TIMEOUT_S - 1)
    assert (sink.called, reading.done()) == (False, False)
    await asyncio.sleep(2)
    enforcing.cancel()
    assert sink.call_args.args[1][0].code == reading.exception().code == "unavailable"


@pytest.mark.parametrize("has_failed", [False, True])
async def test_stale_read_is_refused_after_a_stop_or_a_fatal_error(node, has_failed):
    node._is_running = node._has_failed = has_failed
    with pytest.raises(BackendError, match="not running") as raised:
        await node.read(Time(), stale=True)
    assert raised.value.code == "unavailable"


async def test_stale_read_appends_nothing_although_work_is_due(node):
    node._machine = Mock(index=3, now_ms=0)
    node._answer = AsyncMock()
    node._tick = AsyncMock()
    await node.read(Time(), stale=True)
    node._tick.assert_not_awaited()


async def test_no_operations_are_answered_at_once(node):
    sink = Mock()
    node.submit([], sink)
    sink.assert_called_once_with(0, ())


async def test_only_overdue_writes_fail_and_only_a_sent_one_is_unknown(node):
    sinks = [Mock(), Mock(), Mock()]
    sent, old, new = [pack_proposals([INSERT], 0, sink)[0] for sink in sinks]
    node._batch = Batch([sent._replace(submitted_s=1)], 0)
    node._batch.sent_after = 0
    node._waiting += [old._replace(submitted_s=2), new._replace(submitted_s=4)]
    node._fail_overdue(0)
    assert not any(sink.called for sink in sinks)
    node._fail_overdue(3)
    answers = [call.args for sink in sinks for call in sink.call_args_list]
    assert [(index, outcome.code) for index, (outcome,) in answers] == [
        (0, "outcome_unknown"),
        (0, "unavailable"),
    ]


async def test_node_that_is_not_running_refuses_each_operation():
    node, sink = unconnected_node(), Mock()
    node.submit([INSERT, op.Tick()], sink)
    index, outcomes = sink.call_args.args
    assert (index, [outcome.code for outcome in outcomes]) == (0, ["unavailable"] * 2)
    assert not node._waiting


async def test_operation_that_cannot_be_encoded_is_answered_with_the_applied_index(node):
    sink = Mock()
    node.submit([modify(inserts=[op.Insert("/a", object())])], sink)
    assert sink.call_args.args[0] == 0


async def test_forced_append_has_no_caller_and_can_time_out(node):
    batch = node._force_append(None)
    assert node._needs_entry(batch)
    assert not node._has_callers()
    node._fail_overdue(float("inf"))
    assert batch.has_failed


async def test_outage_fails_waiting_writes_at_once_and_is_announced(node):
    sink, listener = Mock(), Mock()
    node.on_outage(listener)
    node.submit([INSERT], sink)
    node._on_outage("no response")
    assert sink.call_args.args[1][0].code == "unavailable"
    listener.assert_called_once_with("no response")

"""What a node puts into an entry, and how it applies one. These tests need no database server."""

from collections import deque
from random import Random
from unittest.mock import AsyncMock, Mock

import pytest
from tests.support.postgres.unconnected import marker, row_of, unconnected_node
from tests.support.state_machine.task_table import START_MS, claim, modify

from raftq_cluster.backends.postgres import backend, batches, log_rows
from raftq_cluster.backends.postgres.batches import Batch, next_batch, pack_proposals
from raftq_cluster.backends.postgres.hash_check import Applied
from raftq_cluster.backends.postgres.log_connection import (
    FORMAT,
    MAX_ROWS,
    NEW_EPOCH,
    OPERATIONS,
    OUTAGE,
    START,
    TASKS,
    VALUES,
    NotInLogError,
    UnusableLogError,
)
from raftq_cluster.backends.postgres.log_rows import SERIALS_SKIPPED, decode_row
from raftq_cluster.backends.sinks import discard_outcomes
from raftq_cluster.core import operations as op
from raftq_cluster.core.rules import NEWEST

pytestmark = pytest.mark.asyncio
INSERT = modify(inserts=[op.Insert("/a", "t")])


async def test_author_and_reader_of_an_entry_apply_it_with_the_same_seed():
    author, reader = unconnected_node(), unconnected_node()
    author._batch = Batch(pack_proposals([INSERT], 0, discard_outcomes), 42)
    row = row_of(author._batch)
    for node in (author, reader):
        node._apply = Mock()
        node._apply_row(row)
        assert node._apply.call_args.args[:3] == (1, START_MS, 42)


@pytest.mark.parametrize("kind", [TASKS, NEW_EPOCH, FORMAT, OUTAGE])
async def test_entry_without_a_seed_uses_its_index(kind):
    seed, segments = decode_row(marker(7, kind))
    operations = [operation for segment in segments for operation in segment]
    assert (seed, operations) == (7, [op.SkipSerials(SERIALS_SKIPPED)] * (kind == NEW_EPOCH))


async def test_gap_causes_one_reload_and_is_fatal_only_if_it_stays():
    node = unconnected_node()
    for missing in (1, 2):
        with pytest.raises(NotInLogError):
            node._apply_row(marker(missing + 1))
        with pytest.raises(UnusableLogError, match=f"entry {missing} is missing"):
            node._apply_row(marker(missing + 1))
        node._apply_row(marker(missing))
        assert node.applied() == missing


async def test_entry_of_a_newer_format_is_not_applied():
    node = unconnected_node()
    with pytest.raises(UnusableLogError, match="install a newer raftq"):
        node._apply_row(marker(1)._replace(format=NEWEST + 1))
    assert node.applied() == 0


async def test_only_a_new_epoch_rescans_the_inbox():
    node = unconnected_node()
    node._inbox.restart = Mock()
    node._apply_row(marker(1))
    node._inbox.restart.assert_not_called()
    node._apply_row(marker(2, NEW_EPOCH))
    node._inbox.restart.assert_called_once_with()


async def test_read_after_an_append_must_begin_with_the_entries_of_its_reply():
    log, rows = unconnected_node()._connection, [marker(1), marker(2), marker(3)]
    log.read = AsyncMock(return_value=rows)
    assert await log._read_again(START, rows[:2]) == rows
    log.read.assert_awaited_once_with(START, None)
    for reply in ([rows[0], marker(2)], [*rows, marker(4)]):
        with pytest.raises(ConnectionError, match="the log has changed"):
            await log._read_again(START, reply)


async def test_waiting_claim_is_logged_after_the_insert_and_gets_its_task():
    author, reader, on_handoff = unconnected_node(), unconnected_node(), Mock()
    author.on_handoff(on_handoff)
    author.wait(5, claim("/a"))
    waiting = deque(pack_proposals([INSERT], 0, discard_outcomes))
    author._batch = next_batch(waiting, Random(1), author._take_waiting_claims)
    row = row_of(author._batch)
    author._apply_row(row)
    reader._apply_row(row)
    index, number, _, claimed = on_handoff.call_args.args
    assert (index, number, [task.id for task in claimed.tasks]) == (1, 5, ["t"])
    assert author._machine.applied_hash == reader._machine.applied_hash


@pytest.mark.parametrize(("waited_s", "is_late"), [(0, False), (100, False), (600, True)])
async def test_claim_is_withheld_if_its_lease_may_have_ended_since_it_was_sent(waited_s, is_late):
    node, sink = unconnected_node(), Mock()
    (proposal,) = pack_proposals([INSERT, claim("/a", lease_ms=600_000)], 0, sink)
    node._batch = Batch([proposal._replace(submitted_s=proposal.submitted_s - waited_s)], 0)
    node._apply_row(row_of(node._batch))
    _, (_, outcome) = sink.call_args.args
    assert (getattr(outcome, "code", "") == "outcome_unknown") == is_late


async def test_entry_of_another_node_is_not_taken_for_the_own_batch():
    node, sink = unconnected_node(), Mock()
    node._batch = own = Batch(pack_proposals([INSERT], 0, sink), 0)
    row = row_of(Batch(pack_proposals([op.Tick()], 0, discard_outcomes), 0))
    node._apply_row(row)
    sink.assert_not_called()
    assert (node._batch, node._position, node.find_task("t")) == (own, (1, row.id), None)
    assert node._peers.hashes.own[-1] == Applied(1, row.id, hex(node._machine.applied_hash))


async def test_outcomes_pass_the_loader_of_large_values():
    node, sink = unconnected_node(), Mock()
    node._loader = Mock()
    node._batch = Batch(pack_proposals([INSERT], 0, sink), 0)
    node._apply_row(row_of(node._batch))
    node._loader.call_sink.assert_called_once()
    sink.assert_not_called()


async def test_table_of_values_is_in_use_from_the_first_entry_that_fills_it():
    node = unconnected_node()
    node._apply_row = Mock()
    for kind, is_used in ((OUTAGE, False), (VALUES, True), (OUTAGE, True)):
        await node._apply_rows([marker(1, kind)])
        assert node._values.is_used == is_used


async def test_clock_follows_later_entries_and_goes_back_only_for_an_own_one(monkeypatch):
    monkeypatch.setattr(backend, "_monotonic_ms", lambda: 5_000)
    node = unconnected_node()
    node._batch = Batch(pack_proposals([INSERT], 0, discard_outcomes), 0)
    node._apply_row(row_of(node._batch))
    assert node._clock() == START_MS
    for index, after_ms in ((2, 9), (3, 1)):
        node._apply_row(marker(index)._replace(at_ms=START_MS + after_ms))
        assert node._clock() == START_MS + 9
    node._apply_row = Mock()
    node._connection.newest_ms = AsyncMock(return_value=START_MS + 60)
    monkeypatch.setattr(backend, "YIELD_AFTER_S", -1)
    await node._apply_rows([marker(4)] * MAX_ROWS)
    assert node._clock() == START_MS + 60


@pytest.mark.parametrize("limit", ["MAX_OPERATIONS", "MAX_BYTES"])
async def test_batch_ends_at_a_limit_and_leaves_the_rest_waiting(monkeypatch, limit):
    waiting = deque(pack_proposals([INSERT], 0, discard_outcomes) * 4)
    monkeypatch.setattr(batches, limit, 3 * (len(waiting[0].data) if limit == "MAX_BYTES" else 1))
    batch = next_batch(waiting, Random(1), unconnected_node()._take_waiting_claims)
    assert (len(batch.proposals), len(waiting)) == (3, 1)


async def test_only_an_outage_or_a_failover_extends_the_leases():
    for kind in (OPERATIONS, TASKS, NEW_EPOCH, FORMAT, OUTAGE):
        machine = Mock()
        log_rows.prepare_machine(machine, marker(1, kind))
        assert machine.grace.interrupt.called == (kind in {NEW_EPOCH, OUTAGE})


async def test_entry_of_values_replaces_them_by_references(monkeypatch):
    machine, replace = Mock(), Mock()
    monkeypatch.setattr(log_rows, "replace_by_references", replace)
    log_rows.prepare_machine(machine, marker(1, VALUES)._replace(entry=b"ids"))
    replace.assert_called_once_with(machine, b"ids")

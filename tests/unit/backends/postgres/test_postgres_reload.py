"""What a node keeps and resets when it loads a snapshot. The snapshot is scripted, so no server is needed."""

from unittest.mock import AsyncMock, Mock
from uuid import uuid4

import pytest
from tests.support.postgres.unconnected import marker, unconnected_node

from raftq_cluster.backends.postgres import backend, snapshots
from raftq_cluster.backends.postgres.batches import Batch, pack_proposals
from raftq_cluster.backends.postgres.hash_check import Applied
from raftq_cluster.backends.postgres.log_connection import Position
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.operations import Tick

pytestmark = pytest.mark.asyncio
SNAPSHOT = Position(5, uuid4())


async def test_reload_reports_a_sent_write_as_unknown_and_starts_new_hashes(monkeypatch):
    node, machine, sink = unconnected_node(), Machine(), Mock()
    monkeypatch.setattr(snapshots, "load", AsyncMock(return_value=(machine, SNAPSHOT)))
    node._apply_row(marker(1))
    node._batch = Batch(pack_proposals([Tick()], 1, sink), 0)
    node._batch.sent_after = 1
    await node._reload_snapshot()
    index, (outcome,) = sink.call_args.args
    assert (index, outcome.code) == (1, "outcome_unknown")
    assert list(node._peers.hashes.own) == [Applied(*SNAPSHOT, hex(machine.applied_hash))]


@pytest.mark.parametrize("was_used", [False, True])
@pytest.mark.parametrize("stored_bytes", [0, 1])
async def test_reload_finds_the_table_of_values_in_use(monkeypatch, was_used, stored_bytes):
    node, machine = unconnected_node(), Mock(stored_bytes=stored_bytes, applied_hash=0)
    monkeypatch.setattr(snapshots, "load", AsyncMock(return_value=(machine, SNAPSHOT)))
    monkeypatch.setattr(backend.stored_values, "offer_values_from", offer := Mock())
    node._values.is_used = was_used
    await node._reload_snapshot()
    assert node._values.is_used == (was_used or stored_bytes > 0)
    offer.assert_called_once_with(machine, node.spill_limits.min_value_bytes)

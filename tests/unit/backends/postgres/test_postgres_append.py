"""What a node passes to the SQL function ``append``. The replies are scripted, so no server is needed."""

from unittest.mock import AsyncMock, Mock

import pytest
from tests.support.postgres.unconnected import marker

from raftq_cluster.backends.postgres.batches import Batch
from raftq_cluster.backends.postgres.inbox import Cursor, InboxBatch
from raftq_cluster.backends.postgres.log_connection import START, LogConnection, _NewEntry
from raftq_cluster.core.rules import NEWEST

pytestmark = pytest.mark.asyncio
DEADLINE_MS = 500


def last_entry(log: LogConnection) -> _NewEntry:
    return _NewEntry(*log._fetch_log.call_args.args[-len(_NewEntry._fields) :])


@pytest.mark.parametrize("cause", ["freeze", "outage", "close"])
async def test_append_forces_a_marker_until_a_reply_has_its_own(cause):
    async def deadline_of_append(*, finds_marker: bool) -> int | None:
        def reply(*_arguments):
            return [marker(1)._replace(id=last_entry(log).marker_id) if finds_marker else marker(1)]

        log._fetch_log = AsyncMock(side_effect=reply)
        await log.append(START, Batch([], 0), None, None, DEADLINE_MS)
        return last_entry(log).deadline_ms

    freezes = Mock()
    freezes.pop_freeze.side_effect = [False, False, cause == "freeze", False, False]
    log = LogConnection(Mock(), NEWEST, freezes=freezes)
    assert await deadline_of_append(finds_marker=True) == 0
    assert await deadline_of_append(finds_marker=False) == DEADLINE_MS
    if cause == "outage":
        log.note_outage()
    if cause == "close":
        log.close()
    deadlines = [await deadline_of_append(finds_marker=finds) for finds in (False, True, False)]
    assert deadlines == [0, 0, DEADLINE_MS]


async def test_append_sends_the_tasks_of_the_inbox_and_the_large_values():
    log, batch = LogConnection(Mock(), NEWEST), Batch([], 0)
    log._fetch_log = AsyncMock(return_value=[])
    batch.values = {7: b"large"}
    await log.append(START, batch, InboxBatch([b"key"], [None], ["invalid"], Cursor()), "seen")
    new = last_entry(log)
    assert (new.task_keys, new.task_segments, new.task_reasons) == ([b"key"], [None], ["invalid"])
    assert (new.inbox_seen, new.value_ids, new.new_values) == ("seen", [7], [b"large"])


async def test_append_reads_the_entries_that_its_reply_omits():
    log, row = LogConnection(Mock(), NEWEST), marker(1)
    log._fetch_log = AsyncMock(side_effect=[[row._replace(entry=None)], [row]])
    assert await log.append(START, Batch([], 0), None, None) == [row]
    assert log._fetch_log.call_args.args[1:] == (START, None)


async def test_open_connects_only_without_an_open_connection():
    connection = Mock(is_closed=False, fetch=AsyncMock(return_value=[]))
    log = LogConnection(Mock(find=AsyncMock(return_value=connection)), NEWEST)
    assert [await log.open(), await log.open()] == [True, False]
    connection.is_closed = True
    assert await log.open()
    connection.close.assert_called_once_with()


async def test_empty_log_has_no_later_time():
    log = LogConnection(Mock(), NEWEST)
    log._fetch = AsyncMock(return_value=[])
    assert await log.newest_ms() == 0

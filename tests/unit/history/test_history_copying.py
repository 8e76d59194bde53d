"""Backups of the history, restored into the same cluster and into another one."""

import pytest
from tests.unit.history.replicas import Log, Replica, gaps_of, limit_sqlite_parameters

from raftq.wire.formats import decode, encode
from raftq.wire.history import DeleteRequest, SearchRequest, StatsRequest
from raftq_cluster.history import copying, store
from raftq_cluster.history.database import Database
from raftq_cluster.history.sqlite import SqliteDatabase

pytestmark = pytest.mark.asyncio


@pytest.fixture(autouse=True)
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "BATCH_ROWS", 2)


async def backup_of(node: Replica) -> Database:
    await node.history.write()
    await copying.copy(node.database, file := SqliteDatabase())
    return file


async def backup_with(*values: str) -> Database:
    """Return the backup of a cluster whose records are older than ``later_log``."""
    old = Replica(Log("old"))
    for value in values:
        await old.log.end(value)
    return await backup_of(old)


def later_log() -> Log:
    log = Log()
    log.time_ms += 1_000
    return log


async def counted(node: Replica) -> int:
    return sum(it.cancelled for it in (await node.view.statistics(StatsRequest())).periods)


async def test_copy_fills_gap_of_node_that_has_lost_its_history() -> None:
    log = Log()
    first = Replica(log)
    await log.end("a", "b", "c")
    backup = await backup_of(first)
    node = Replica(log)
    node.go_offline()
    node.install_snapshot()
    await log.end("d")
    assert await gaps_of(node) == ["missed"]
    for _ in range(2):
        await copying.copy(backup, node.database)
        assert await node.page() == await first.page()


async def test_copy_renumbered_gives_all_members_the_records_beside_their_own() -> None:
    log = later_log()
    node, peer = Replica(log), Replica(log)
    await log.end("before")
    await copying.copy_renumbered(await backup_with(*"abc"), node.database, log.time_ms)
    await log.end("after")
    await peer.history.repair(node)
    assert await peer.values() == [*"abc", "before", "after"]
    assert (await node.page(), await gaps_of(peer)) == (await peer.page(), [])


async def test_copy_renumbered_respects_the_parameter_limit_of_sqlite(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    limit_sqlite_parameters(monkeypatch, 100)
    monkeypatch.setattr(store, "BATCH_ROWS", 100)
    node = Replica(log := later_log())
    await copying.copy_renumbered(await backup_with(*"a" * 100), node.database, log.time_ms)
    assert await counted(node) == 100


async def test_copy_renumbered_replaces_earlier_restore_on_all_members() -> None:
    log = later_log()
    node, peer = Replica(log), Replica(log)
    await copying.copy_renumbered(await backup_with(*"abc"), node.database, log.time_ms)
    await peer.history.repair(node)
    await copying.copy_renumbered(await backup_with(*"abcd"), peer.database, log.time_ms)
    await peer.history.repair(node)
    await node.history.repair(peer)
    for member in (node, peer):
        assert (await member.values(), await counted(member)) == ([*"abcd"], 4)


async def test_copy_renumbered_keeps_records_that_the_source_had_restored() -> None:
    second = Replica(later_log())
    await copying.copy_renumbered(await backup_with(*"abc"), second.database, second.log.time_ms)
    await second.log.end("d")
    third = Replica(later_log())
    await copying.copy_renumbered(await backup_of(second), third.database, third.log.time_ms)
    assert (await third.values(), await gaps_of(third)) == ([*"abcd"], [])


async def test_copy_renumbered_skips_records_that_a_recovery_has_kept() -> None:
    node = Replica(Log())
    await node.log.end(*"abc")
    await copying.copy_renumbered(await backup_of(node), node.database, node.log.time_ms)
    assert (await node.values(), await gaps_of(node)) == ([*"abc"], [])


async def test_copy_renumbered_brings_no_deleted_record_back() -> None:
    node = Replica(later_log())
    await node.view.delete(DeleteRequest(text="ada"), "d")
    await copying.copy_renumbered(await backup_with("ada", "bob"), node.database, node.log.time_ms)
    assert await node.values() == ["bob"]


async def test_search_accepts_cursor_of_restored_record() -> None:
    node = Replica(later_log())
    await copying.copy_renumbered(await backup_with(*"abc"), node.database, node.log.time_ms)
    cursor = (await node.view.search(SearchRequest(limit=2))).next
    request = decode(encode(SearchRequest(cursor=cursor)), SearchRequest)
    assert [bytes(it.value or b"") for it in (await node.view.search(request)).records] == [b'"a"']

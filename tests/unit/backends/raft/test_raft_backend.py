"""The Raft backend of one node, on a disk in memory."""

import asyncio
import errno

import pytest
import pytest_asyncio
from msgspec.structs import astuple
from tests.support.virtual.disk import Fault, Loss, VirtualDisk
from tests.support.virtual.raft_node import DIRECTORY, EPOCH_MS, FakeClocks, RaftNode
from tests.support.virtual.raft_operations import RecordingSink, drop, put, take

from raftq_cluster.backends.api import BackendError
from raftq_cluster.backends.raft.consensus import pysyncobj_overrides
from raftq_cluster.config import StartError
from raftq_cluster.core.operations import Forget, Tick
from raftq_cluster.core.outcomes import Claimed, ClaimReplayed, Done, Modified, Refused
from raftq_cluster.core.queries import Digest, Queues, Tasks, Time

pytestmark = pytest.mark.asyncio

ALL_TASKS = Tasks("/q", "", (), 10_000, False)


@pytest_asyncio.fixture
async def node():
    node = await RaftNode(VirtualDisk()).start()
    yield node
    await node.backend.stop()


async def ids(node):
    answer = await node.backend.read(ALL_TASKS)
    return {row.id for row in answer.value}


# --- start and status -----------------------------------------------------------------------------


async def test_new_backend_leads_single_node_cluster(node):
    status = node.backend.status()
    assert (status.backend, status.node, status.leader, status.ready) == ("raft", "n1", "n1", True)
    assert [(member.id, member.role) for member in status.members] == [("n1", "leader")]
    assert len(status.cluster_id) == 16


async def test_tick_is_rescheduled_after_error(node, monkeypatch):
    running = node.backend._node
    timer = running._timer
    monkeypatch.delattr(running, "statuses")
    with pytest.raises(AttributeError):
        running._tick()
    assert running._timer is not timer


async def test_restart_keeps_generated_node_id():
    node = await RaftNode(VirtualDisk(), node_id="").start()
    first = node.backend.status()
    node = await node.restarted(node_id="", seed=2)
    second = node.backend.status()
    assert first.node.startswith("n")
    assert len(first.node) == 9
    assert (second.node, second.cluster_id) == (first.node, first.cluster_id)
    await node.backend.stop()


class Events:
    """Records its events."""

    def __init__(self, node):
        self.heard = []
        node.backend.on_events(self)

    def restart(self, index, now_ms):
        self.heard.append((index, now_ms))

    def applied(self, index, now_ms, events):
        self.heard.append((index, now_ms, events))


async def test_restart_replays_same_events():
    node = RaftNode(VirtualDisk())
    first = Events(node)
    await node.start()
    await node.do(put("a"))
    await node.do(take())
    await node.backend.stop()
    node = node.next_incarnation()
    second = Events(node)
    await node.start()
    await node.backend.stop()
    assert len(first.heard) == 3
    assert second.heard == first.heard


async def test_start_rejects_node_id_differing_from_data_dir(node):
    await node.backend.stop()
    with pytest.raises(StartError, match="belongs to node n1 of cluster"):
        await node.next_incarnation(node_id="n2").start()


async def test_start_rejects_data_dir_in_use(node):
    with pytest.raises(StartError, match="in use by another node"):
        await node.next_incarnation().start()


async def test_start_rejects_altered_raft_library(monkeypatch):
    library = pysyncobj_overrides.installed_library()._replace(version="0.3.18")
    monkeypatch.setattr(pysyncobj_overrides, "installed_library", lambda: library)
    with pytest.raises(StartError, match="pip install"):
        await RaftNode(VirtualDisk()).start()


async def test_backend_is_unavailable_before_start():
    backend = RaftNode(VirtualDisk()).backend
    told = RecordingSink()
    backend.submit([put("a")], told)
    assert told.outcomes[0].code == "unavailable"
    with pytest.raises(BackendError, match="is not running"):
        await backend.read(Digest())
    assert (backend.next_due_ms(), backend.load().tasks, backend.status().ready) == (None, 0, False)
    assert backend.now_ms() == EPOCH_MS
    await backend.stop()


# --- operations -----------------------------------------------------------------------------------


async def test_submit_returns_outcomes_in_order_with_entry_index(node):
    told = await node.do(put("a"), take(), take())
    modified, claimed, empty = told.outcomes
    assert isinstance(modified, Modified)
    assert claimed.tasks[0].id == "a"
    assert empty == Claimed(())
    assert told.index == node.backend.status().index


async def test_pipelined_claim_sees_earlier_insert(node):
    submitted = [node.submit(put("a")), node.submit(take()), node.submit(take())]
    await node.until(lambda: all(told.calls for told in submitted))
    assert [len(told.outcomes[0].tasks) for told in submitted[1:]] == [1, 0]


async def test_empty_claim_gets_immediate_response_without_entry(node):
    before = node.backend.status().index
    told = node.submit(take(), take("/other"))
    assert told.outcomes == [Claimed(()), Claimed(())]
    assert (told.index, node.backend.status().index) == (before, before)


async def test_claim_is_logged_once_delayed_task_is_due(node):
    await node.do(put("later", at_ms=EPOCH_MS + 1_000))
    assert node.submit(take()).outcomes == [Claimed(())]
    node.clocks.pass_ms(1_000)
    told = await node.do(take())
    assert told.outcomes[0].tasks[0].id == "later"


async def test_claim_with_known_key_gets_first_response(node):
    await node.do(put("a"))
    first = await node.do(take(key="k"))
    again = await node.do(take(key="k"))
    assert again.outcomes == [ClaimReplayed(first.outcomes[0].tasks)]
    assert node.submit(take(key="new")).outcomes == [Claimed(())]


async def test_empty_claim_is_logged_behind_in_flight_write(node):
    inserted = node.submit(put("a", "/elsewhere"))
    claimed = node.submit(take())
    assert claimed.calls == []
    await node.until(lambda: bool(claimed.calls))
    assert claimed.index == inserted.index


async def test_empty_submission_gets_immediate_response(node):
    assert node.submit().outcomes == []


async def test_sink_may_submit_reentrantly(node):
    told = RecordingSink()
    node.backend.submit([put("a")], lambda _index, _outcomes: node.backend.submit([take()], told))
    await node.until(lambda: bool(told.calls))
    assert told.outcomes[0].tasks[0].id == "a"


async def test_submit_rejects_only_unserializable_operation(node):
    told = await node.do(put("a"), Forget(None, (object(),)), put("b"))
    assert [type(outcome).__name__ for outcome in told.outcomes] == [
        "Modified",
        "Refused",
        "Modified",
    ]
    assert await ids(node) == {"a", "b"}


async def test_on_ready_reports_claimable_tasks():
    heard = []
    node = RaftNode(VirtualDisk())
    node.backend.on_ready(heard.append)
    await node.start()
    await node.do(put("a"), put("b"))
    assert heard == [{"/q": 2}]
    other = []
    node.backend.on_ready(other.append)
    await node.do(put("c"))
    assert (len(heard), other) == (1, [{"/q": 1}])
    await node.backend.stop()


async def test_load_counts_tasks_and_bytes(node):
    await node.do(put("a", value=b"12345"), put("b"))
    assert astuple(node.backend.load())[:2] == (2, 5)


# --- reads ----------------------------------------------------------------------------------------


async def test_read_sees_all_acknowledged_operations(node):
    for number in range(5):
        told = await node.do(put(str(number)))
        answer = await node.backend.read(ALL_TASKS)
        assert (answer.index, len(answer.value)) == (told.index, number + 1)


async def test_read_applies_due_arrivals_first(node):
    await node.do(put("later", at_ms=EPOCH_MS + 1_000))
    assert node.backend.next_due_ms() <= EPOCH_MS + 1_000
    node.clocks.pass_ms(1_500)
    ((stats,),) = [(await node.backend.read(Queues((), (), 10))).value]
    assert (stats.ready, stats.delayed) == (1, 0)


async def test_stale_read_logs_no_entry(node):
    told = await node.do(put("later", at_ms=EPOCH_MS + 1_000))
    node.clocks.pass_ms(1_500)
    answer = await node.backend.read(Queues((), (), 10), stale=True)
    assert (answer.index, answer.value[0].delayed) == (told.index, 1)


async def test_read_needing_entry_fails_on_full_disk(node):
    await node.do(put("later", at_ms=EPOCH_MS + 1_000))
    fill(node.disk)
    await fill_segment(node)
    node.clocks.pass_ms(1_500)
    with pytest.raises(BackendError, match="no entry could be logged"):
        await node.backend.read(Queues((), (), 10))


async def test_time_query_returns_log_time(node):
    node.clocks.pass_ms(250)
    assert (await node.backend.read(Time())).value == EPOCH_MS + 250


# --- stop -----------------------------------------------------------------------------------------


async def test_stop_finishes_submitted_operations():
    node = await RaftNode(VirtualDisk()).start()
    told = [node.submit(put(str(number))) for number in range(2_000)]
    await node.backend.stop()
    assert all(isinstance(one.outcomes[0], Modified) for one in told)


async def test_stop_is_idempotent_and_rejects_later_calls(node):
    await node.do(put("a"))
    await node.backend.stop()
    await node.backend.stop()
    assert node.submit(put("b")).outcomes[0].code == "unavailable"
    assert not node.backend.status().ready
    with pytest.raises(BackendError):
        await node.backend.read(ALL_TASKS)


async def test_stop_releases_data_dir(node):
    after = await node.restarted()
    await after.backend.stop()


# --- restart --------------------------------------------------------------------------------------


@pytest.mark.parametrize("way", ["restarted", "killed"])
async def test_restart_keeps_state(way):
    node = await RaftNode(VirtualDisk()).start()
    for number in range(30):
        await node.do(put(f"t{number}", value=b"v" * number), take(), take(key=f"k{number}"))
    await node.do(drop("t0", 1))
    before = await node.digest()
    after = await getattr(node, way)()
    assert await after.digest() == before
    await after.backend.stop()


@pytest.mark.parametrize("loss", list(Loss))
async def test_power_cut_keeps_acknowledged_writes(loss):
    node = await RaftNode(VirtualDisk(seed=3)).start()
    told = [await node.do(put(f"t{number}")) for number in range(20)]
    node.submit(put("unanswered"))
    await asyncio.sleep(0)
    node = await node.after_power_cut(loss)
    assert len(told) == 20
    assert {f"t{number}" for number in range(20)} <= await ids(node)
    await node.backend.stop()


async def test_log_time_is_monotonic_across_restart_with_earlier_clock():
    node = await RaftNode(VirtualDisk()).start()
    (claim,) = (await node.do(put("a"), take(lease_ms=30_000))).outcomes[1:]
    after = await node.restarted(clocks=FakeClocks(EPOCH_MS - 3_600_000))
    assert after.backend.now_ms() >= EPOCH_MS
    assert (await after.do(take())).outcomes == [Claimed(())]
    after.clocks.pass_ms(31_000)  # the slow clock of the restarted node still ends the lease
    again = await after.do(take())
    assert again.outcomes[0].tasks[0].id == "a"
    assert again.outcomes[0].tasks[0].version == claim.tasks[0].version + 1
    await after.backend.stop()


async def test_lease_is_not_shortened_by_clock_jump(node):
    await node.do(put("a"), take(lease_ms=30_000))
    node.clocks.wall_ms += 3_600_000
    node.clocks.pass_ms(29_000)
    assert node.submit(take()).outcomes == [Claimed(())]


# --- snapshots ------------------------------------------------------------------------------------


def snapshots(node):
    return [path for path in node.disk.paths() if path.suffix == ".snap"]


async def test_recovery_from_snapshot_equals_recovery_from_whole_log():
    small = await RaftNode(VirtualDisk(), min_snapshot_bytes=50_000).start()
    large = await RaftNode(VirtualDisk(), min_snapshot_bytes=1 << 30).start()
    digests = []
    for node in (small, large):
        for number in range(300):
            await node.do(put(f"t{number}", value=bytes(number)), take(), drop(f"t{number - 9}"))
        after = await node.killed()
        machine = after.backend._node.applier.machine
        await after.until(lambda machine=machine: not machine.grace.is_interrupted)
        digests.append(await after.digest())
        await after.backend.stop()
    assert digests[0] == digests[1]
    assert len(snapshots(small)) == 1
    assert (snapshots(small))[0].name > (snapshots(large))[0].name


async def test_submit_is_served_during_snapshot():
    node = await RaftNode(VirtualDisk(), min_snapshot_bytes=400_000).start()
    await node.do(*[put(f"t{number}", value=bytes(10)) for number in range(5_000)])
    answered = 0
    while not any(path.suffix == ".new" for path in node.disk.paths()):
        await node.do(put(f"x{answered}", value=bytes(1_000)))
        answered += 1
    during = 0
    while any(path.suffix == ".new" for path in node.disk.paths()):
        await node.do(put(f"y{during}"))
        during += 1
    assert during > 3
    before = await node.digest()
    after = await node.killed()
    assert await after.digest() == before
    await after.backend.stop()


async def test_stop_aborts_running_snapshot():
    node = await RaftNode(VirtualDisk(), min_snapshot_bytes=400_000).start()
    await node.do(*[put(f"t{number}", value=bytes(10)) for number in range(5_000)])
    while not any(path.suffix == ".new" for path in node.disk.paths()):
        await node.do(put(f"x{node.backend.load().tasks}", value=bytes(1_000)))
    before, names = await node.digest(), snapshots(node)
    await node.backend.stop()
    assert snapshots(node) == names
    after = await node.next_incarnation().start()
    assert await after.digest() == before
    await after.backend.stop()


# --- what is broken stops the node ----------------------------------------------------------------


def damage(node, suffix, offset=200):
    (path, *_) = [path for path in node.disk.paths() if path.suffix == suffix]
    node.disk.flip(path, 8 * offset)
    return path


async def test_start_rejects_corrupt_log():
    node = await RaftNode(VirtualDisk()).start()
    for number in range(5):
        await node.do(put(f"t{number}", value=bytes(100)))
    await node.backend.stop()
    path = damage(node, ".log")
    with pytest.raises(StartError, match=f"{path.name}.*corrupt"):
        await node.next_incarnation().start()


async def test_start_rejects_corrupt_or_empty_snapshot():
    for harm in (lambda n: damage(n, ".snap", 80), lambda n: empty(n, ".snap")):
        node = await RaftNode(VirtualDisk()).start()
        await node.do(put("a"))
        await node.backend.stop()
        harm(node)
        with pytest.raises(StartError, match="corrupt"):
            await node.next_incarnation().start()


def empty(node, suffix):
    (path, *_) = [path for path in node.disk.paths() if path.suffix == suffix]
    node.disk.replace(path, b"")


async def test_start_rejects_missing_vote_file(node):
    await node.backend.stop()
    node.disk.remove(DIRECTORY / "votes")
    with pytest.raises(StartError, match="votes"):
        await node.next_incarnation().start()


async def test_start_rejects_log_without_its_snapshot(node):
    await node.do(put("a"))
    await node.backend.stop()
    (path,) = snapshots(node)
    node.disk.remove(path)
    with pytest.raises(StartError, match="the snapshot before it is gone"):
        await node.next_incarnation().start()


@pytest.mark.parametrize(
    ("call", "sentence"),
    [("sync_data", "syncing failed: Input/output"), ("write", "writing failed: Input/output")],
)
async def test_disk_failure_stops_backend_with_reason(node, call, sentence):
    await node.do(put("a"))
    node.disk.faults.append(Fault(call, errno.EIO, name=".log"))
    told = await node.do(put("b"))
    assert told.outcomes[0].code == "outcome_unknown"
    assert len(node.fatal) == 1
    assert sentence in node.fatal[0]
    assert node.submit(put("c")).outcomes[0].code == "unavailable"


# --- a full disk ----------------------------------------------------------------------------------


def fill(disk):
    disk.capacity_bytes = disk.used_bytes()


async def fill_segment(node):
    """Log until the disk is full; return the first refusal and what was inserted."""
    inserted, refused = 0, []
    for operation in (put("fill", value=bytes(1_000)), put("fill"), Tick()):
        outcome = Done()
        while not isinstance(outcome, Refused) or outcome.code == "dependency":
            (outcome,) = (await node.do(operation)).outcomes
            inserted += 1
        refused.append(outcome)
    return refused[0], inserted


async def test_load_reports_free_space_from_start():
    disk = VirtualDisk()
    disk.room_bytes = 12_345
    node = await RaftNode(disk).start()
    assert node.backend.load().disk_free_bytes == 12_345
    await node.backend.stop()


async def test_submit_is_rejected_on_full_disk_and_resumes_with_space():
    node = await RaftNode(VirtualDisk()).start()
    fill(node.disk)
    refused, number = await fill_segment(node)
    assert refused.code == "store_full"
    assert "reserving" in refused.detail
    assert number > 10
    assert node.fatal == []
    assert node.backend.status().ready
    node.disk.capacity_bytes = None
    assert isinstance((await node.do(put("a"))).outcomes[0], Modified)
    before = await node.digest()
    after = await node.killed()
    assert await after.digest() == before
    await after.backend.stop()


async def test_snapshot_on_full_disk_loses_nothing(caplog):
    node = await RaftNode(VirtualDisk(), min_snapshot_bytes=10_000, segment_bytes=1 << 20).start()
    fill(node.disk)
    for number in range(100):
        assert isinstance(
            (await node.do(put(f"t{number}", value=bytes(1_000)))).outcomes[0], Modified
        )
    assert "no space for a snapshot" in caplog.text
    before = await node.digest()
    node.disk.capacity_bytes = None
    after = await node.killed()
    assert await after.digest() == before
    await after.backend.stop()

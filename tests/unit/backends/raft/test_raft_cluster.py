"""Backends over real connections: bootstrap, joining, membership changes and catch-up."""

import asyncio

import pytest
import pytest_asyncio
from msgspec.structs import astuple
from tests.support.virtual.raft_cluster import RaftCluster
from tests.support.virtual.raft_operations import put, take
from tests.support.waiting import until

from free_ports import free_address
from raftq.testing import ManualClock
from raftq.wire.task_logs import LogsRequest
from raftq_cluster.apis.diagnostics.node_problems import node_problems
from raftq_cluster.apis.verbs import VERBS, call
from raftq_cluster.backends.api import BackendError, LongPoll
from raftq_cluster.backends.raft.consensus.consensus import Consensus
from raftq_cluster.backends.raft.engine.rpc import RpcError
from raftq_cluster.backends.raft.health import disk_watch
from raftq_cluster.backends.raft.log_entries import Member, config_command
from raftq_cluster.backends.raft.membership.plans import InitialCluster, JoinCluster
from raftq_cluster.backends.raft.messages import AppendEntries, SnapshotChunk
from raftq_cluster.backends.raft.storage.errors import StorageFailedError
from raftq_cluster.backends.raft.transport.network import PeerNetwork
from raftq_cluster.backends.sinks import submitted
from raftq_cluster.backends.status import NodeLimit, WorkerStatus
from raftq_cluster.config import StartError
from raftq_cluster.core.outcomes import Claimed, Modified, NotDone
from raftq_cluster.core.queries import Time
from raftq_cluster.core.rules import NEWEST
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.service import Service

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]


@pytest_asyncio.fixture
async def three(three):
    yield three
    assert not any(three.fatal.values()), three.fatal


async def test_three_nodes_with_same_list_form_one_cluster(three):
    ids = {backend.status().cluster_id for backend in three.backends.values()}
    assert len(ids) == 1
    for node_id in three.backends:
        outcomes = await three.do(node_id, put(f"from {node_id}"))
        assert isinstance(outcomes[0], Modified)
    assert len(await three.digests()) == 1


async def test_submit_lets_insert_overtake_only_long_poll(three):
    leader = three.leader()
    for claim, count in (take("/a"), 0), (LongPoll(*astuple(take("/b"))), 1):
        await until(lambda: three.running(leader).engine.is_quiescent)
        claiming = submitted(three.backends[leader].submit, [claim])
        await three.do(leader, put(str(count), claim.queues[0]))
        _, (outcome,) = await claiming
        assert len(outcome.tasks) == count


async def test_logs_asks_leader_unless_node_has_version(three):
    name = three.follower()
    await three.do(name, put("a"), take())
    service = Service(three.backends[name])
    three.running(name).engine.set_outage("no leader")
    await call(service, VERBS["logs"], LogsRequest(id="a", version=1))
    for request in LogsRequest(id="a", version=2), LogsRequest(id="b", version=1):
        with pytest.raises(Refusal, match="no leader"):
            await call(service, VERBS["logs"], request)


async def test_acknowledged_write_is_visible_on_every_node(three):
    for number in range(60):
        writer, reader = (f"n{1 + (number + shift) % 3}" for shift in (0, 1))
        await three.do(writer, put(f"{number}"))
        outcomes = await three.do(reader, take())
        assert isinstance(outcomes[0], Claimed)
        assert [task.id for task in outcomes[0].tasks] == [f"{number}"]


async def test_empty_claim_creates_no_entry_on_any_node(three):
    await three.do("n1", put("a", "/other"))
    before = max(backend.status().index for backend in three.backends.values())
    # A node logs every claim while it has an entry left to apply.
    await until(lambda: all(it.status().index == before for it in three.backends.values()))
    await until(lambda: all(three.running(it).engine.is_quiescent for it in three.backends))
    for node_id in three.backends:
        assert (await three.do(node_id, take()))[0] == Claimed(())
    assert max(backend.status().index for backend in three.backends.values()) == before


async def test_member_stops_when_data_dir_is_deleted(three, monkeypatch):
    def gone(path):
        raise StorageFailedError(path, "it is not there")

    monkeypatch.setattr(three.disks["n2"], "free_bytes", gone)
    await until(lambda: three.fatal["n2"])
    assert "the data directory is gone" in three.fatal.pop("n2")[0]
    assert not three.backends["n2"].status().ready


async def test_status_reports_progress_and_addresses_of_peers(three):
    await three.do("n1", put("a"))
    for node_id, backend in three.backends.items():
        backend.advertise(f"http-{node_id}", f"text-{node_id}")

    def known():
        members = [m for backend in three.backends.values() for m in backend.status().members]
        return {(m.id, m.http, m.text, m.applied, m.lag) for m in members}

    for backend in three.backends.values():
        backend._node.statuses.tick()
    await until(lambda: len(known()) == 3)
    index = three.backends["n1"].status().index
    assert known() == {(n, f"http-{n}", f"text-{n}", index, 0) for n in ("n1", "n2", "n3")}


async def test_status_reports_workers_and_uptime_of_peers(three):
    for node_id, backend in three.backends.items():
        worker = WorkerStatus(f"worker-of-{node_id}", 6, 7, ("/a", "/b"))
        backend.advertise("", "", lambda worker=worker: [worker])

    def known(node_id):
        return {m.id: [*m.workers] for m in three.backends[node_id].status().members}

    await until(lambda: all(map(known("n1").get, ("n2", "n3"))))
    assert known("n1")["n2"] == [WorkerStatus("worker-of-n2", 6, 7, ("/a", "/b"))]
    assert all(member.up_ms >= 0 for member in three.backends["n1"].status().members)


async def test_node_problems_agree_on_all_nodes_if_the_leader_cannot_send_to_one(
    three, monkeypatch
):
    services = {node_id: Service(backend) for node_id, backend in three.backends.items()}
    for service in services.values():
        service.advertise("", "")
    leader, victim = await three.some_leader(), three.follower()
    services[victim].warning_sources.append(lambda: ["a file \udcff is gone"])
    send = PeerNetwork.send
    muted = three.backends[leader]._environment.network
    monkeypatch.setattr(
        PeerNetwork,
        "send",
        lambda self, peer, frame: (self, peer) == (muted, victim) or send(self, peer, frame),
    )

    def is_agreed():
        first, *others = (
            [problem.what for problem in node_problems(one.cluster(), 0)]
            for one in services.values()
        )
        # An election on a busy machine changes the wording, but not which link is broken.
        names_link = len(first) == 2 and leader in first[0] and victim in first[0]
        return names_link and first[1] == "A file ? is gone" and others == [first, first]

    await until(is_agreed)


async def test_status_marks_node_lost_after_missed_reports(three, monkeypatch):
    ended, other = [node_id for node_id in three.backends if node_id != three.leader()]
    running = three.running(other)
    clock = ManualClock()
    # This node has known the member for long.
    monkeypatch.setitem(running.statuses._expected_since_s, ended, -1e9)
    monkeypatch.setattr(running.statuses, "_monotonic", clock.monotonic)
    three.running(ended).statuses.tick()

    def status():
        return next(one for one in three.backends[other].status().members if one.id == ended)

    await until(lambda: status().last_contact_ms == 0)
    await three.end(ended)
    await until(lambda: not running.engine.is_connected(ended))
    assert status().role == "follower"
    clock.jump(3_000)
    assert status().role == "lost"


async def test_cluster_continues_after_leader_loss(three):
    lost = three.leader()
    await three.end(lost)
    for node_id in three.backends:
        assert isinstance((await three.do(node_id, put(f"after {node_id}")))[0], Modified)
    await three.start(lost)
    await until(lambda: three.backends[lost].status().ready)
    assert len(await three.digests()) == 1


async def test_stopping_leader_transfers_without_election_timeout(three):
    leader = three.leader()
    others = [node_id for node_id in three.backends if node_id != leader]
    for node_id in others:  # campaigns only when the leader asks for it
        three.running(node_id).engine.consensus.elections._may_lead = lambda: False
    stopping = asyncio.ensure_future(three.stop(leader))
    await asyncio.gather(*(three.do(node_id, put(node_id)) for node_id in others))
    await stopping


async def test_long_absent_follower_catches_up_by_snapshot():
    cluster = RaftCluster(snapshot_bytes=20_000, entries_kept=5)
    await cluster.form(3)
    away = next(node_id for node_id in cluster.backends if node_id != cluster.leader())
    await cluster.end(away)
    for number in range(400):
        await cluster.do(cluster.leader(), put(f"{number}", value=b"x" * 100))
    leader = cluster.running(cluster.leader())
    await until(lambda: leader._files.store.wal.memory.base_index > 50)
    await cluster.start(away)
    await until(lambda: cluster.backends[away].status().index >= 400)
    assert len(await cluster.digests()) == 1
    assert leader._sender.sent >= 1
    await cluster.end(away)  # and what it got is on its disk
    await cluster.start(away)
    assert len(await cluster.digests()) == 1
    await cluster.close()
    assert not any(cluster.fatal.values())


async def test_briefly_absent_follower_catches_up_without_snapshot():
    cluster = RaftCluster(snapshot_bytes=20_000, entries_kept=5, bytes_lagging=1 << 20)
    await cluster.form(3)
    away = next(node_id for node_id in cluster.backends if node_id != cluster.leader())
    await cluster.end(away)
    for number in range(400):
        await cluster.do(cluster.leader(), put(f"{number}", value=b"x" * 100))
    leader = cluster.running(cluster.leader())
    assert [name for name in cluster.disks[cluster.leader()].paths() if name.suffix == ".snap"]
    await cluster.start(away)
    await until(lambda: cluster.backends[away].status().index >= 400)
    assert leader._sender.sent == 0
    assert leader._files.store.wal.memory.base_index < 50
    assert len(await cluster.digests()) == 1
    await cluster.close()
    assert not any(cluster.fatal.values())


async def test_standalone_node_with_tasks_grows_to_three():
    cluster = RaftCluster()
    await cluster.grow_from("n1")
    await cluster.do("n1", put("kept"))
    await cluster.join("n2", "n1")
    await cluster.join("n3", "n2")
    membership = cluster.running("n1").peers.changes

    def voters():
        membership.tick()
        return [m.id for m in cluster.running("n1").engine.members if m.voter]

    await until(lambda: voters() == ["n1", "n2", "n3"])
    assert len(await cluster.digests()) == 1
    await cluster.end("n1")
    assert [t.id for t in (await cluster.do("n3", take()))[0].tasks] == ["kept"]
    await cluster.close()


async def test_lost_node_can_be_removed_and_replaced(three):
    lost = next(node_id for node_id in three.backends if node_id != three.leader())
    await three.end(lost)
    leader = three.running(three.leader())
    await leader.peers.changes.request_change("remove", lost)
    await three.join("n4", three.leader())
    await until(lambda: leader.peers.changes.tick() or len(leader.engine.consensus.voters) == 3)
    assert lost not in leader.engine.consensus.voters
    assert isinstance((await three.do("n4", put("a")))[0], Modified)


async def test_removed_node_is_rejected_on_return(three):
    lost = next(node_id for node_id in three.backends if node_id != three.leader())
    await three.end(lost)
    await three.running(three.leader()).peers.changes.request_change("remove", lost)
    with pytest.raises(StartError, match=f"node {lost} was removed from cluster"):
        await three.start(lost)
    del three.backends[lost]
    three.fatal.pop(lost)


async def test_wiped_node_cannot_rejoin_under_its_name(three):
    wiped = next(node_id for node_id in three.backends if node_id != three.leader())
    await three.end(wiped)
    del three.disks[wiped]
    with pytest.raises(StartError, match="its data was lost or replaced"):
        await three.start(wiped)
    del three.backends[wiped]
    del three.disks[wiped]
    with pytest.raises(StartError, match="another data directory"):
        await three.start(wiped, JoinCluster((three.addresses[three.leader()],)))
    del three.backends[wiped]


async def join_as_a_voter(cluster, leader):
    """Start a node ``n4`` and wait until the leader has it as a voter."""
    await cluster.join("n4", leader)
    running = cluster.running(leader)
    await until(lambda: running.peers.changes.tick() or "n4" in running.engine.consensus.voters)


async def test_returning_node_finds_leader_that_joined_meanwhile(three):
    leader = three.leader()
    away, replaced = [node_id for node_id in three.backends if node_id != leader]
    await three.end(away)
    await join_as_a_voter(three, leader)
    await three.running(leader).peers.changes.request_change("ban", replaced)
    await three.end(replaced)
    await three.running(leader).peers.changes.request_change("transfer", "n4")
    await three.start(away)  # all that it knows of n4 is what others say
    await until(lambda: three.backends[away].status().ready)
    assert isinstance((await three.do(away, put("a")))[0], Modified)


async def test_returning_node_votes_for_member_that_joined_meanwhile(three):
    leader = three.leader()
    away, other = [node_id for node_id in three.backends if node_id != leader]
    await three.end(away)
    await join_as_a_voter(three, leader)
    await until(lambda: "n4" in three.running(other).engine.consensus.voters)
    await three.end(other)
    await three.end(leader)
    # What the leader has sent to n4 alone: only n4 can be elected by the remaining nodes.
    engine = three.running("n4").engine
    engine._config_log.append(engine.raft.term, config_command(engine.members))
    await asyncio.gather(three.start(away), three.start(other))
    await until(lambda: three.backends[away].status().ready)
    assert three.leader() == "n4"


async def test_leader_removed_by_uncommitted_list_truncates_it(three):
    leader = three.leader()
    transferee, follower = [node_id for node_id in three.backends if node_id != leader]
    engine = three.running(follower).engine
    others = [member for member in engine.members if member.id != transferee]
    # What the leader has appended, and sent to this follower alone, before the transferee's term.
    engine._config_log.append(engine.raft.term, config_command(others))
    await three.end(follower)
    await three.running(leader).peers.changes.request_change("transfer", transferee)
    await until(lambda: three.running(transferee).engine.is_established_leader)
    await three.start(follower)
    await until(lambda: three.backends[follower].status().ready)
    assert transferee in three.running(follower).engine.consensus.voters


async def test_leader_is_removed_after_transfer(three):
    leader = three.leader()
    other = next(node_id for node_id in three.backends if node_id != leader)
    await three.running(other).peers.changes.request_change("remove", leader)
    assert leader not in three.running(other).engine.consensus.voters
    assert three.leader() != leader


async def test_leadership_transfer_works_through_any_node(three):
    leader = three.leader()
    transferee, other = [node_id for node_id in three.backends if node_id != leader]
    await three.running(other).peers.changes.request_change("transfer", transferee)
    await until(lambda: three.running(transferee).engine.is_established_leader)


async def test_membership_change_losing_majority_is_rejected(three):
    leader = three.leader()
    first, second = [node_id for node_id in three.backends if node_id != leader]
    await three.end(first)
    consensus = three.running(leader).engine.consensus
    await until(lambda: not consensus.is_recently_active(first))
    with pytest.raises(RpcError, match="only 1 of the 2 voters"):
        await three.running(leader).peers.changes.request_change("remove", second)


async def test_join_waits_while_too_few_members_are_reachable(three, monkeypatch):
    leader = three.leader()
    asked = asyncio.Event()
    consensus = three.running(leader).engine.consensus
    with monkeypatch.context() as patch:
        patch.setattr(consensus, "is_recently_active", lambda _peer: bool(asked.set()))
        joining = asyncio.create_task(three.join("n4", leader))
        await asked.wait()
    await joining
    assert three.running("n4").engine.consensus.leader == leader


async def test_add_rejects_address_of_existing_member(three):
    leader = three.leader()
    other = next(node_id for node_id in three.backends if node_id != leader)
    member = Member("n9", three.addresses[other], voter=False, data_dir_id="0" * 16)
    with pytest.raises(RpcError, match="is the address of node"):
        await three.running(leader).peers.changes.add(member, NEWEST)


async def test_nodes_with_different_lists_do_not_form_cluster():
    cluster = RaftCluster()
    here, there, else_ = free_address(), free_address(), free_address()
    cluster.addresses = {"n1": here, "n2": there}
    lists = {"n1": {"n1": here, "n2": there}, "n2": {"n1": here, "n2": there, "n3": else_}}
    starting = [
        asyncio.create_task(cluster.start(node_id, InitialCluster(nodes)))
        for node_id, nodes in lists.items()
    ]
    # Whichever hears of the other's list first says so and ends; the other one waits for it.
    ended, waiting = await asyncio.wait(starting, return_when=asyncio.FIRST_EXCEPTION)
    for task in ended:
        with pytest.raises(StartError, match="must be the same on all nodes"):
            await task
    for task in waiting:
        task.cancel()
    await asyncio.wait(starting)


async def test_check_membership_rejects_node_of_other_cluster(three):
    outsider = RaftCluster()
    await outsider.start("n1")
    own = outsider.running("n1")
    why = three.running("n1").peers._check_membership(own._peer_handler.me)
    assert "belongs to cluster" in why
    await outsider.close()


async def moved(cluster, plan_of):
    """Give all nodes other addresses at once, and start them with other flags."""
    for node_id in list(cluster.backends):
        await cluster.end(node_id)
    cluster.addresses = {node_id: free_address() for node_id in cluster.addresses}
    await asyncio.gather(*(cluster.start(id_, plan_of(id_)) for id_ in cluster.addresses))
    await until(lambda: bool(cluster.leader()))


async def test_relocated_nodes_reconnect_by_new_initial_cluster(three):
    await three.do("n1", put("a"))
    await moved(three, lambda _id: InitialCluster(dict(three.addresses)))
    await three.do("n3", put("b"))
    addresses = set(three.addresses.values())
    await until(lambda: {m.peer for m in three.backends["n1"].status().members} == addresses)
    assert len(await three.digests()) == 1


async def test_relocated_nodes_reconnect_through_one_join_address(three):
    await moved(three, lambda _id: JoinCluster((three.addresses["n1"],)))
    await three.until_ready()
    await three.do("n3", put("b"))
    assert len(await three.digests()) == 1


async def test_follower_accepts_snapshot_only_from_leader_of_its_term(three):
    leader = three.leader()
    follower = three.running(three.follower())
    term = follower.engine.consensus.term
    for peer, sent_term in (leader, term - 1), (leader, term + 1), ("n9", term):
        chunk = SnapshotChunk(sent_term, 1_000, term, 10, 0, b"abc")
        follower._on_snapshot_chunk(peer, chunk)
        assert follower._receiver._partial is None
    follower._on_snapshot_chunk(leader, SnapshotChunk(term, 1_000, term, 10, 0, b"abc"))
    assert follower._receiver._partial.received_bytes == 3


async def test_follower_accepts_snapshot_only_after_term_is_durable(three, monkeypatch):
    leader = three.leader()
    follower = next(three.running(id_) for id_ in three.backends if id_ != leader)
    term = follower.engine.consensus.term
    chunk = SnapshotChunk(term, 1_000, term, 10, 0, b"abc")
    with monkeypatch.context() as patch:
        patch.setattr(Consensus, "is_term_durable", False)
        follower._on_snapshot_chunk(leader, chunk)
        assert follower._receiver._partial is None
    follower._on_snapshot_chunk(leader, chunk)
    assert follower._receiver._partial.received_bytes == 3


async def test_leader_with_full_disk_transfers_to_node_with_space(three):
    before = three.leader()
    other = next(node_id for node_id in three.backends if node_id != before)
    three.disks[other].room_bytes = 1_000
    three.disks[before].room_bytes = 1_000
    await until(lambda: three.leader() not in {"", before, other})
    await three.do(before, put("a"))
    assert len(await three.digests()) == 1


async def test_leader_with_stalled_disk_transfers_and_peers_see_why(three):
    before = three.leader()
    three.stalled[before] = []
    other = next(node_id for node_id in three.backends if node_id != before)
    written = asyncio.create_task(three.do(other, put("a")))
    await until(lambda: three.leader() not in {"", before})
    await written
    await until(lambda: [member.id for member in three.running(other).statuses.members()
                               if member.disk_stalled and member.disk_ms is not None] == [before])  # fmt: skip
    three.unstall_disk(before)
    await until(
        lambda: not any(member.disk_stalled for member in three.running(other).statuses.members())
    )
    assert len(await three.digests()) == 1


async def test_follower_with_stalled_disk_rejects_clients_until_recovery(three):
    leader = await three.some_leader()
    follower = next(node_id for node_id in three.backends if node_id != leader)
    backend, told = three.backends[follower], []
    three.stalled[follower] = []
    await three.do(leader, put("a"))
    await until(lambda: "stalled" in backend.status().outage)
    backend.submit([put("b")], lambda _index, outcomes: told.extend(outcomes))
    assert told[-1] == NotDone("unavailable", "the disk of this node is stalled")
    with pytest.raises(BackendError, match="is stalled"):
        await backend.read(Time())
    three.unstall_disk(follower)
    await until(lambda: backend.status().ready)
    await three.do(follower, put("c"))
    assert len(await three.digests()) == 1


async def test_node_stops_and_is_critical_if_the_leader_lacks_its_committed_entry(three):
    leader, follower = await three.some_leader(), three.follower()
    await three.do(follower, put("a"))
    raft = three.running(follower).engine.raft
    term, rows = raft.term + 1, ((raft.term + 1, b"\x01"),)
    append = AppendEntries(term, 1, 0, 0, raft.commit_index - 1, raft.term, True, rows)
    three.running(leader).engine.send(follower, append)
    await until(lambda: three.fatal[follower])
    assert f"lacks entry {append.prev_index + 1}, which" in three.fatal[follower].pop()
    await three.stop(follower)
    (problem,) = node_problems(three.backends[leader].status(), 0)
    assert (problem.severity, problem.node) == ("critical", follower)
    with pytest.raises(StartError, match=r"diverged\.txt"):
        await three.start(follower)
    del three.backends[follower]


async def test_leader_stays_if_all_disks_stall(three):
    leader = three.leader()
    for node_id in three.backends:
        three.stalled[node_id] = []
    written = asyncio.create_task(three.do(leader, put("a")))
    await until(lambda: three.running(leader).statuses.disk_stalled)
    assert not three.running(leader).engine.transfer.transferee
    for node_id in three.backends:
        three.unstall_disk(node_id)
    await written
    assert three.leader() == leader


async def test_leader_stays_if_all_disks_are_full(three):
    leader = three.leader()
    others = [node_id for node_id in three.backends if node_id != leader]
    running = three.running(leader)
    for node_id in others:
        three.disks[node_id].room_bytes = 1_000
    await until(lambda: not any(map(running.statuses.has_disk_space, others)))
    three.disks[leader].room_bytes = 1_000
    await until(lambda: running.statuses.is_full)
    assert not running.engine.transfer.transferee
    await three.do(leader, put("a"))
    assert three.leader() == leader


async def test_leader_with_full_disk_does_not_transfer_to_lagging_node(three, monkeypatch):
    monkeypatch.setattr(disk_watch, "MAX_TRANSFEREE_LAG", -1)  # all others lack more than this
    leader = three.leader()
    three.disks[leader].room_bytes = 1_000
    await until(lambda: three.running(leader).statuses.is_full)
    assert not three.running(leader).engine.transfer.transferee
    await three.do(leader, put("a"))
    assert three.leader() == leader


async def test_node_with_space_again_is_eligible_to_lead(three):
    full = next(node_id for node_id in three.backends if node_id != three.leader())
    board = three.running(three.leader()).statuses
    three.disks[full].room_bytes = 1_000
    await until(lambda: not board.has_disk_space(full))
    assert {member.id for member in board.members() if member.is_full} == {full}
    three.disks[full].room_bytes = 1 << 40
    await until(lambda: board.has_disk_space(full))


async def test_load_has_the_limits_of_the_replicas_that_a_write_needs(three):
    leader = await three.some_leader()
    small, other = (node_id for node_id in three.backends if node_id != leader)
    load, statuses = three.backends[leader].load, three.running(leader).statuses
    three.running(small).capacity._max_memory_bytes = 5_000
    three.disks[small].room_bytes = 1_000
    await until(lambda: load().max_memory == NodeLimit(5_000, small))
    assert not statuses.has_disk_space(small)
    assert load().disk_room.size_bytes > 0
    await three.end(other)
    await until(lambda: load().disk_room.size_bytes < 0)
    assert load().disk_room.node == small

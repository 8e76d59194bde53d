"""Cluster bootstrap and joining, with crashes at any step."""

import asyncio
from itertools import count, product

import pytest
from tests.support.virtual.forming_nodes import FormingWorld

from raftq_cluster.backends.raft.log_entries import Member, encode_members
from raftq_cluster.backends.raft.membership.bootstrap import Bootstrap, BootstrapResult, NewNode
from raftq_cluster.backends.raft.membership.join_messages import (
    AdmitAccepted,
    AdmitNotice,
    FormedNode,
    IdentifyRequest,
    JoinAccepted,
    JoinRefused,
    JoinRequest,
    RedirectToLeader,
    Request,
    Response,
    RetryLater,
    UnformedNode,
    decode_request,
    decode_response,
    encode,
)
from raftq_cluster.backends.raft.membership.plans import (
    InitialCluster,
    JoinCluster,
    Standalone,
    check_plan,
    choose_node_id,
)
from raftq_cluster.backends.raft.transport.api import PeerError, PeerIdentity, PeerRequestError
from raftq_cluster.config import StartError

pytestmark = pytest.mark.asyncio

THREE = {"n1": "h1:1", "n2": "h2:1", "n3": "h3:1"}
ME = NewNode("n4", "4" * 16, "h4:1")
JOINED = (
    Member("n1", "h1:1", voter=True, data_dir_id="1" * 16),
    Member("n4", "h4:1", voter=False, data_dir_id="4" * 16, is_joining=True),
)
ENTERED = JoinAccepted(cluster_id="c", members=encode_members(JOINED), index=7)


# --- an initial cluster -----------------------------------------------------------------------------


async def test_bootstrap_agrees_on_members_and_cluster_id() -> None:
    world = FormingWorld(THREE)
    starts = await world.run()
    assert len(set(starts.values())) == 1
    start = starts["n1"]
    assert len(start.cluster_id) == 16
    assert start.first_index == 0
    assert start.members == tuple(
        Member(name, address, voter=True, data_dir_id=world.directories[name].data_dir_id)
        for name, address in THREE.items()
    )


async def test_bootstrap_derives_cluster_id_from_data_dir_ids() -> None:
    first = await FormingWorld(THREE).run()
    second = await FormingWorld(THREE, data_dir_ids=7).run()
    assert first["n1"].cluster_id != second["n1"].cluster_id


async def test_bootstrap_forms_single_node_cluster_alone() -> None:
    starts = await FormingWorld({"n1": "h1:1"}).run()
    assert [member.id for member in starts["n1"].members] == ["n1"]


async def test_bootstrap_waits_for_all_initial_nodes() -> None:
    world = FormingWorld(THREE)
    waiting = asyncio.gather(world.live("n1"), world.live("n2"))
    for _ in range(50):
        await asyncio.sleep(0)
    assert not waiting.done()
    assert all(directory.start is None for directory in world.directories.values())
    await world.live("n3")
    await waiting
    assert len({world.started(name) for name in THREE}) == 1


async def test_bootstrap_waits_while_an_address_is_wrong(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(asyncio.get_running_loop(), "time", count(step=0.01).__next__)
    plan = InitialCluster({**THREE, "n1": "wrong:1"})
    world = FormingWorld(THREE, plans=dict.fromkeys(THREE, plan))
    waiting = asyncio.gather(*map(world.live, THREE))
    for _ in range(500):
        await asyncio.sleep(0)
    waiting.cancel()
    assert all(directory.start is None for directory in world.directories.values())
    (message,) = set(caplog.messages)
    assert message.startswith("waiting for n1 (wrong:1 cannot be reached) to form the cluster; ")


@pytest.mark.parametrize("name", THREE)
async def test_bootstrap_survives_crash_at_any_step(name: str) -> None:
    for step in range(1, 14):
        starts = await FormingWorld(THREE, crash_at={name: {step}}).run()
        assert len(set(starts.values())) == 1, step


async def test_bootstrap_survives_two_crashes_at_any_steps() -> None:
    for first, second, again in product(range(1, 9), range(1, 9), (1, 2)):
        crashes = {"n1": {first, first + again}, "n3": {second}}
        starts = await FormingWorld(THREE, crash_at=crashes).run()
        assert len(set(starts.values())) == 1, (first, second)


async def test_bootstrap_rejects_wiped_node_under_old_name() -> None:
    world = FormingWorld(THREE)
    await world.run()
    del world.directories["n2"]
    with pytest.raises(StartError, match=r"lost or replaced; .*raftq cluster remove n2.* --join"):
        await world.process("n2")


async def test_bootstrap_forms_no_new_cluster_from_two_wiped_nodes() -> None:
    world = FormingWorld(THREE)
    await world.run()
    for name in ("n2", "n3"):
        del world.directories[name], world.alive[name]
    world.down.add("n1")
    waiting = asyncio.gather(world.live("n2"), world.live("n3"))
    for _ in range(50):
        await asyncio.sleep(0)
    assert not waiting.done()
    world.down.clear()
    with pytest.raises(StartError, match="its data was lost or replaced"):
        await waiting


async def test_bootstrap_suggests_join_if_cluster_formed_without_node() -> None:
    world = FormingWorld({"n1": "h1:1", "n2": "h2:1"})
    await world.run()
    world.addresses = THREE
    with pytest.raises(StartError, match="has formed without node n3; start it with --join"):
        await world.process("n3")


async def test_bootstrap_reports_mismatched_initial_cluster() -> None:
    world = FormingWorld(THREE, plans={"n2": InitialCluster({"n1": "h1:1", "n2": "h2:1"})})
    said = await _outcome(world, "n1", "n2")
    assert "must be the same on all nodes, and node n" in said


async def _outcome(world: FormingWorld, *names: str) -> str:
    processes = [asyncio.ensure_future(world.live(name)) for name in names]
    done, pending = await asyncio.wait(processes, return_when=asyncio.FIRST_EXCEPTION)
    for process in pending:
        process.cancel()
    return " / ".join(str(process.exception()) for process in done)


async def test_bootstrap_reports_address_of_other_node() -> None:
    world = FormingWorld(THREE, plans={"n1": InitialCluster({**THREE, "n2": "h3:1", "n3": "h2:1"})})
    said = await _outcome(world, "n1", "n2", "n3")
    assert "--initial-cluster: h3:1 is node n3, not n2" in said


async def test_bootstrap_rejects_joining_node_in_initial_cluster() -> None:
    world = FormingWorld(THREE, plans={"n2": JoinCluster(())})
    said = await _outcome(world, "n1", "n2")
    assert "must be the same on all nodes, and node n2 was given none" in said


@pytest.mark.parametrize(
    ("plan", "given", "peer", "chosen"),
    [
        (Standalone(), "", "h1:1", "made-up"),
        (Standalone(), "me", "h1:1", "me"),
        (JoinCluster(("h9:1",)), "", "h1:1", "made-up"),
        (InitialCluster(THREE), "n2", "elsewhere:1", "n2"),
        (InitialCluster(THREE), "", "h3:1", "n3"),
    ],
)
async def test_choose_node_id_uses_flag_or_address(
    plan: Standalone | InitialCluster | JoinCluster, given: str, peer: str, chosen: str
) -> None:
    assert choose_node_id(plan, given, peer, "made-up") == chosen


async def test_choose_node_id_rejects_node_outside_initial_cluster() -> None:
    with pytest.raises(StartError, match="n9 is not a node of --initial-cluster, which has n1, n2"):
        choose_node_id(InitialCluster(THREE), "n9", "h1:1", "made-up")
    with pytest.raises(StartError, match="has no node at h9:1, where this one is reached"):
        choose_node_id(InitialCluster(THREE), "", "h9:1", "made-up")


@pytest.mark.parametrize("plan", [InitialCluster(THREE), JoinCluster(("h2:1",))])
async def test_check_plan_rejects_standalone_node_entering_other_cluster(
    plan: InitialCluster | JoinCluster,
) -> None:
    alone = (Member("n1", "h1:1", voter=True),)
    with pytest.raises(StartError, match=r"is a cluster of its own already.* --join wait"):
        check_plan(plan, "n1", alone, is_founded_alone=True)
    check_plan(plan, "n1", (*alone, Member("n2", "h2:1", voter=True)), is_founded_alone=True)
    check_plan(plan, "n1", alone, is_founded_alone=False)
    check_plan(Standalone(), "n1", alone, is_founded_alone=True)


async def test_check_plan_lets_last_node_restart_if_others_may_join() -> None:
    alone = (Member("n1", "h1:1", voter=True),)
    check_plan(
        InitialCluster(THREE, join=tuple(THREE.values())), "n1", alone, is_founded_alone=True
    )


# --- joining ------------------------------------------------------------------------------------------


class Members:
    """Scripted responses by address, in order. The last one repeats."""

    def __init__(self, **answers: list[Response | None]) -> None:
        self.answers = answers
        self.asked: list[tuple[str, Request]] = []

    async def ask(self, address: str, request: bytes, *, timeout_s: float) -> bytes:
        del timeout_s
        self.asked.append((address, decode_request(request)))
        host = self.answers[address.partition(":")[0]]
        response = host.pop(0) if len(host) > 1 else host[0]
        await asyncio.sleep(0)
        if response is None:
            raise PeerRequestError("nobody is there")
        return encode(response)


def joining_node(network: Members, *addresses: str) -> Bootstrap:
    return Bootstrap(
        JoinCluster(addresses), ME, network, lambda: "made-up", sleep=lambda _s: asyncio.sleep(0)
    )


async def test_join_starts_with_leaders_member_list() -> None:
    network = Members(h1=[ENTERED])
    assert await joining_node(network, "h1:1").settle() == BootstrapResult("c", JOINED, 7)
    assert network.asked == [("h1:1", JoinRequest(peer="h4:1"))]


async def test_join_follows_redirect_to_leader() -> None:
    network = Members(h2=[RedirectToLeader(leader="h1:1")], h1=[ENTERED])
    assert (await joining_node(network, "h2:1").settle()).cluster_id == "c"
    assert [address for address, _ in network.asked] == ["h2:1", "h1:1"]


async def test_join_retries_until_admitted() -> None:
    later = RetryLater(why="no leader is known")
    network = Members(h1=[None, later, RedirectToLeader(leader="h2:1"), ENTERED], h2=[None, later])
    assert (await joining_node(network, "h1:1", "h2:1").settle()).cluster_id == "c"


async def test_join_counts_slow_requests_toward_wait_message(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    network = Members(h1=[None, ENTERED])
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: 10.0 * len(network.asked))
    await joining_node(network, "h1:1").settle()
    assert "waiting to join a cluster: nobody is there" in caplog.messages


async def test_join_redirected_twice_blames_no_unasked_node(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    network = Members(
        h1=[RedirectToLeader(leader="h2:1"), ENTERED], h2=[RedirectToLeader(leader="h3:1")]
    )
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: 10.0 * len(network.asked))
    await joining_node(network, "h1:1").settle()
    assert "waiting to join a cluster: its members name different leaders" in caplog.messages


async def test_join_reports_reason_for_rejection() -> None:
    network = Members(h1=[JoinRefused(why="node n4 is a member with another data directory")])
    with pytest.raises(StartError, match="--join: node n4 is a member with another data"):
        await joining_node(network, "h1:1").settle()


@pytest.mark.parametrize("initial", [THREE, {**THREE, "n4": "h4:1"}])
async def test_bootstrap_falls_back_to_join_if_cluster_formed_without_node(
    initial: dict[str, str],
) -> None:
    formed = encode_members(JOINED[:1])
    found = FormedNode(
        cluster_id="c", node_id="n1", data_dir_id="1" * 16, members=formed, index=5,
        is_committed=True, first_members=formed, first_index=0,
    )  # fmt: skip
    is_listed = "n4" in initial
    network = Members(
        h1=[found, ENTERED] if is_listed else [ENTERED], h2=[None], h3=[None], h4=[None]
    )
    plan = InitialCluster(initial, join=("h1:1",))
    assert choose_node_id(plan, "n4", "h4:1", "made-up") == "n4"
    formation = Bootstrap(plan, ME, network, lambda: "x", sleep=lambda _s: asyncio.sleep(0))
    assert await formation.settle() == BootstrapResult("c", JOINED, 7)
    assert network.asked[-1] == ("h1:1", JoinRequest(peer="h4:1"))


async def test_join_rejects_member_list_without_own_node() -> None:
    other = JOINED[1]._replace(data_dir_id="f" * 16)
    wrong = JoinAccepted(cluster_id="c", members=encode_members((JOINED[0], other)), index=7)
    with pytest.raises(StartError, match="does not include this node"):
        await joining_node(Members(h1=[wrong]), "h1:1").settle()


LEADER = PeerIdentity("c", "n1", "1" * 16)
ADMIT = AdmitNotice(cluster_id="c", members=encode_members(JOINED), index=7)


async def response_to(
    formation: Bootstrap, request: Request, asker: PeerIdentity = LEADER
) -> Response:
    return decode_response(await formation.handle_request(asker, encode(request)))


async def test_admit_starts_waiting_node_idempotently() -> None:
    formation = joining_node(Members())
    settling = asyncio.ensure_future(formation.settle())
    await asyncio.sleep(0)
    assert await response_to(formation, ADMIT) == AdmitAccepted()
    assert await response_to(formation, ADMIT) == AdmitAccepted()
    assert await settling == BootstrapResult("c", JOINED, 7)


async def test_admit_starts_node_that_is_joining() -> None:
    formation = joining_node(Members(h1=[None]), "h1:1")
    settling = asyncio.ensure_future(formation.settle())
    await asyncio.sleep(0)
    assert await response_to(formation, ADMIT) == AdmitAccepted()
    assert await settling == BootstrapResult("c", JOINED, 7)


async def test_admit_starts_initial_cluster_node_that_may_join() -> None:
    plan = InitialCluster({**THREE, "n4": "h4:1"}, join=("h1:1",))
    network = Members(h1=[None], h2=[None], h3=[None])
    formation = Bootstrap(plan, ME, network, lambda: "x", sleep=lambda _s: asyncio.sleep(0))
    settling = asyncio.ensure_future(formation.settle())
    await asyncio.sleep(0)
    assert await response_to(formation, ADMIT) == AdmitAccepted()
    for _ in range(50):
        await asyncio.sleep(0)
    assert settling.done()
    assert await settling == BootstrapResult("c", JOINED, 7)


async def test_admit_requires_member_sender_and_listed_node() -> None:
    formation = joining_node(Members())
    outsider = PeerIdentity("", "n1", "1" * 16)
    assert isinstance(await response_to(formation, ADMIT, outsider), JoinRefused)
    without = AdmitNotice(cluster_id="c", members=encode_members(JOINED[:1]), index=7)
    assert isinstance(await response_to(formation, without), JoinRefused)


async def test_admit_rejects_node_bound_to_initial_cluster() -> None:
    formation = Bootstrap(InitialCluster(THREE), ME, Members(), lambda: "x")
    assert isinstance(await response_to(formation, ADMIT), JoinRefused)


async def test_unformed_node_identifies_itself_and_defers_joins() -> None:
    formation = joining_node(Members())
    assert await response_to(formation, IdentifyRequest()) == UnformedNode(
        node_id="n4", data_dir_id="4" * 16, initial={}
    )
    assert isinstance(await response_to(formation, JoinRequest(peer="h5:1")), RetryLater)


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xc1",
        b"\x80",
        encode(IdentifyRequest())[:-1],
        encode(IdentifyRequest(v=2)),
        encode(AdmitAccepted()),
        b"\x01" * 99,
    ],
)
async def test_bootstrap_raises_peer_error_on_invalid_request(data: bytes) -> None:
    with pytest.raises(PeerError):
        await joining_node(Members()).handle_request(LEADER, data)


async def test_bootstrap_forms_standalone_cluster_immediately() -> None:
    start = await Bootstrap(Standalone(), ME, Members(), lambda: "made-up").settle()
    member = Member("n4", "h4:1", voter=True, data_dir_id="4" * 16)
    assert start == BootstrapResult("made-up", (member,), 0)

"""A membership change succeeds only once it is committed."""

import asyncio
from collections.abc import AsyncIterator
from unittest import mock

import pytest
import pytest_asyncio
from tests.support.virtual.engine_group import EngineGroup

from raftq_cluster.backends.raft.engine.rpc import PeerRpc, RpcError
from raftq_cluster.backends.raft.log_entries import Member, config_command
from raftq_cluster.backends.raft.membership import changes
from raftq_cluster.core.operations import Tick
from raftq_cluster.core.rules import NEWEST

pytestmark = pytest.mark.asyncio


@pytest_asyncio.fixture
async def three() -> AsyncIterator[EngineGroup]:
    async with EngineGroup(3) as group:
        yield group


@pytest.fixture
def polls(monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """A waiting change polls the log again only after this event is set."""
    event = asyncio.Event()
    monkeypatch.setattr(changes, "asyncio", mock.Mock(sleep=lambda _seconds: event.wait()))
    return event


async def add_at_n1(group: EngineGroup) -> asyncio.Task[None]:
    engine = group["n1"].engine
    membership = changes.MembershipChanges(
        engine, PeerRpc(engine), mock.Mock(), group.members[0], lambda: 0.0
    )
    task = asyncio.create_task(membership.add(Member("n4", "n4:1", False, "b-n4"), NEWEST))
    await group.settle()
    return task


async def test_membership_change_overwritten_by_next_leader_is_not_reported_done(
    three: EngineGroup, polls: asyncio.Event
) -> None:
    links = [three.hold("n1", "n2"), three.hold("n1", "n3")]
    change = await add_at_n1(three)
    three.isolate("n1")
    for link in links:
        link.is_held = False
    index = three["n1"].engine.config_index
    await three.elect("n2")
    three.heal()
    await three.until(lambda: three["n1"].engine.raft.commit_index >= index)
    polls.set()
    with pytest.raises(RpcError, match="is not known to be committed"):
        await change


async def test_membership_change_kept_by_next_leader_is_reported_done(
    three: EngineGroup, polls: asyncio.Event
) -> None:
    change = await add_at_n1(three)
    three["n1"].engine.transfer.begin("n2")
    await three.until(lambda: three["n1"].engine.consensus.leader == "n2")
    polls.set()
    await change


async def test_membership_change_retry_waits_for_first_commit(
    three: EngineGroup, polls: asyncio.Event
) -> None:
    links = [three.hold("n1", "n2"), three.hold("n1", "n3")]
    first, second = await add_at_n1(three), await add_at_n1(three)
    assert not second.done()
    for link in links:
        link.is_held = False
    await three.settle()
    polls.set()
    await asyncio.gather(first, second)


async def test_learner_is_promoted_only_when_it_has_caught_up(three: EngineGroup) -> None:
    engine = three["n1"].engine
    learner = Member("n4", "n4:1", False, "b-n4", is_joining=True)
    engine.append_config(config_command((*three.members, learner)))
    await three.settle()
    membership = changes.MembershipChanges(
        engine, PeerRpc(engine), mock.Mock(), three.members[0], lambda: 0.0
    )
    membership.tick()
    assert "n4" not in engine.consensus.voters
    three.add("n4")
    await three.pass_s(0.5)
    membership.tick()
    assert "n4" in engine.consensus.voters


async def test_learner_is_promoted_under_steady_writes_if_it_lags_by_less_than_a_tick(
    three: EngineGroup,
) -> None:
    engine = three["n1"].engine
    learner = Member("n4", "n4:1", False, "b-n4", is_joining=True)
    engine.append_config(config_command((*three.members, learner)))
    three.add("n4")
    await three.pass_s(0.5)
    membership = changes.MembershipChanges(
        engine, PeerRpc(engine), mock.Mock(), three.members[0], lambda: 0.0
    )
    three.hold("n4", "n1")

    async def write_and_tick() -> None:
        three.submit("n1", Tick())
        await three.settle()
        assert engine.consensus.match_index("n4") < engine.raft.commit_index
        membership.tick()

    await write_and_tick()
    await write_and_tick()
    assert "n4" not in engine.consensus.voters
    await three.deliver("n4", "n1")
    await write_and_tick()
    assert "n4" in engine.consensus.voters


async def test_membership_change_waiting_at_deposed_leader_is_forwarded(
    three: EngineGroup, polls: asyncio.Event
) -> None:
    engine, rpc = three["n1"].engine, mock.Mock(ask=mock.AsyncMock())
    membership = changes.MembershipChanges(engine, rpc, mock.Mock(), three.members[0], lambda: 0.0)
    engine.transfer.begin("n2")  # a leader appends no change during a transfer
    change = asyncio.create_task(membership.add(Member("n4", "n4:1", False, "b-n4"), NEWEST))
    await three.until(lambda: engine.consensus.leader == "n2")
    for _ in range(2):
        polls.set()
        polls.clear()
        await three.settle()
    assert [call.args[0] for call in rpc.ask.await_args_list] == ["n2"]
    await change

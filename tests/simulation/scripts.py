"""Scripted interleavings for Raft bugs that random runs rarely trigger.

Most scripts drive Raft engines step by step, controlling each message and sync
(``tests.support.virtual.engine_group``). A script returns a description of the violation, or "" if there was none.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from raftq_cluster.backends.raft.consensus.wrapper_api import CANDIDATE, LEADER
from raftq_cluster.backends.raft.engine.api import ConfigChangeRefusedError
from raftq_cluster.backends.raft.log_entries import CONFIG, Member, encode_members
from raftq_cluster.backends.raft.messages import (
    AppendAck,
    AppendEntries,
    PreVoteReply,
    VoteReply,
    VoteRequest,
)
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.outcomes import Modified
from tests.simulation.options import Options
from tests.simulation.simulation import CLIENTS_AFTER_S, Simulation, simulation_environment
from tests.support.virtual.engine_group import EngineGroup
from tests.support.virtual.raft_operations import put, take
from tests.support.virtual.wal_node import WalNode

Script = Callable[[], Coroutine[Any, Any, str] | str]


_LEARNER = Member("n4", "n4:1", voter=False, data_dir_id="b")


def run_script(script: Script) -> str:
    """Run a synchronous or asynchronous script, and return its violation or ""."""
    result = script()
    return result if isinstance(result, str) else asyncio.run(result)


def _votes_to(group: EngineGroup, source: str, target: str) -> int:
    return sum(isinstance(message, VoteReply) for message in group.waiting(source, target))


def _config_entry(members: tuple[Member, ...]) -> bytes:
    return bytes((CONFIG,)) + encode_members(members)


async def vote_waits_for_sync() -> str:
    """A node with a slow disk must not send its vote before the vote is durable."""
    group = EngineGroup(3)
    group.hold("n3", "n1")
    group["n3"].auto_sync = False
    group.inject("n1", "n3", VoteRequest(5, 0, 0, False))
    await group.settle()
    votes = _votes_to(group, "n3", "n1")
    group.stop()
    return "a vote was sent before it was durable" if votes else ""


async def node_votes_once_per_term() -> str:
    """A node that votes and then crashes must not vote for another candidate in the same term."""
    group = EngineGroup(3)
    group.inject("n1", "n3", VoteRequest(5, 0, 0, False))
    await group.settle()
    group.add("n3", await group.kill("n3"))
    group.hold("n3", "n2")
    group.inject("n2", "n3", VoteRequest(5, 0, 0, False))
    await group.settle()
    votes = _votes_to(group, "n3", "n2")
    group.stop()
    return "a node has voted for two candidates of one term" if votes else ""


async def single_voter_leads_only_after_sync() -> str:
    """The only voter of a cluster must not become leader before its own vote is durable."""
    group = EngineGroup(1)
    node = group["n1"]
    node.auto_sync = False
    await group.pass_s(2.0)
    is_leading = node.role == LEADER and not node.disk.vote_is_durable
    group.stop()
    return "a node leads before its vote is on disk" if is_leading else ""


async def duplicate_votes_count_once() -> str:
    """A candidate that receives the same vote five times must count it once."""
    group = EngineGroup(5)
    await group.elect("n1")
    group.isolate("n5")
    raft = group["n5"].engine.raft
    await group.until(lambda: not group["n5"].engine.consensus.is_leader_alive())
    raft.elect_now()
    await group.pass_s(0.05)  # the node sends its pre-vote requests
    for peer in ("n1", "n2"):
        group.inject(peer, "n5", PreVoteReply(raft.term + 1, raft.term, True))
    await group.settle()
    assert raft.role == CANDIDATE
    for _ in range(5):
        group.inject("n1", "n5", VoteReply(raft.term))
    await group.settle()
    is_leading = group["n5"].role == LEADER
    group.stop()
    return "a node leads with two votes of five" if is_leading else ""


async def stale_acks_are_ignored() -> str:
    """A leader must not commit an entry because of acknowledgements from an earlier term."""
    group = EngineGroup(5)
    await group.elect("n1")
    others = ("n2", "n3", "n4", "n5")
    for other in others:
        group.hold("n1", other)
    result = group.submit("n1", put("a"))
    await group.settle()
    term = group["n1"].engine.raft.term
    last = group["n1"].disk.memory.last_index
    for other in others:
        group.inject(other, "n1", AppendAck(term - 1, 1, 0, last))
    await group.settle()
    is_acknowledged = bool(result.calls)
    group.stop()
    return "an entry was acknowledged while on only one of five disks" if is_acknowledged else ""


async def unmatched_entries_are_not_committed() -> str:
    """A deposed leader learns the new leader's commit index. It must not commit its own divergent entry."""
    group = EngineGroup(3)
    await group.elect("n1")
    group.isolate("n1")
    group.submit("n1", put("a"))
    await group.settle()
    term = group["n1"].engine.raft.term
    last = group["n1"].disk.memory.last_index
    group.inject("n2", "n1", AppendEntries(term + 1, 1, 0, last, last + 5, term + 1, True, ()))
    await group.settle()
    is_done = bool(group["n1"].applier.machine.tasks)
    group.stop()
    return "a node has applied an entry that only its own disk has" if is_done else ""


async def members_change_one_at_a_time() -> str:
    """An isolated leader must refuse a second membership change while the first is uncommitted."""
    group = EngineGroup(3)
    engine = (await group.elect("n1")).engine
    group.isolate("n1")
    engine.append_config(_config_entry(group.members[:2]))
    try:
        engine.append_config(_config_entry(group.members[:1]))
    except ConfigChangeRefusedError:
        return ""
    finally:
        group.stop()
    return "members were changed while another change was not committed"


async def restart_uses_latest_configuration() -> str:
    """A restarted node must use the latest configuration in its log, even before applying it."""
    group = EngineGroup(3)
    engine = (await group.elect("n1")).engine
    engine.append_config(_config_entry((*group.members, _LEARNER)))
    await group.settle()
    restarted = group.add("n1", await group.kill("n1"))
    names = [member.id for member in restarted.engine.members]
    group.stop()
    return "" if "n4" in names else f"a node restarts with {names}, but its log also has n4"


async def stale_snapshot_is_ignored() -> str:
    """A node must ignore a snapshot that is older than its commit index."""
    group = EngineGroup(3)
    engine = (await group.elect("n1")).engine
    for name in ("a", "b", "c"):
        group.submit("n1", put(name))
        await group.settle()
    node = group["n1"]
    commands = node.commands
    engine.install(2, node.disk.memory.term_at(2), Machine(), group.members)
    group.stop()
    if sorted(node.applier.machine.tasks) != ["a", "b", "c"]:
        return "a snapshot of entry 2 has replaced a newer state"
    return "" if node.commands == commands else "a snapshot of entry 2 has changed the log"


async def snapshot_install_keeps_log_suffix() -> str:
    """A node that receives a snapshot of a prefix of its log must keep the entries after that prefix."""
    group = EngineGroup(3)
    leader = await group.elect("n1")
    for follower in ("n2", "n3"):
        group.hold(follower, "n1")
    for batch in range(2):
        group.submit("n1", *(put(f"{batch}.{number}") for number in range(256)))
    await group.settle()
    node = group["n2"]
    last = node.disk.memory.last_index
    index = node.engine.raft.commit_index + 1
    is_set_up = last > index and leader.disk.memory.last_index == last
    assert is_set_up, (last, index)
    node.engine.install(index, node.disk.memory.term_at(index), Machine(), group.members)
    group.stop()
    is_kept = node.disk.memory.last_index == last
    return "" if is_kept else f"a snapshot of entry {index} has discarded the entries after it"


async def isolated_leader_serves_no_read() -> str:
    """A leader that is partitioned from all followers must not serve a linearizable read."""
    group = EngineGroup(3)
    leader = await group.elect("n1")
    group.isolate("n1")
    read = leader.engine.confirm()
    await group.pass_s(0.5)
    is_answered = read.done()
    group.stop()
    return "an isolated leader has served a read" if is_answered else ""


async def follower_read_waits_for_apply() -> str:
    """A lagging follower must not serve a read before it has applied the log up to the read index."""
    group = EngineGroup(3)
    await group.elect("n1")
    group.hold("n1", "n3")
    result = group.submit("n1", put("a"))
    await group.settle()
    link = group.link("n1", "n3")
    appends = link.frames.copy()
    link.frames.clear()
    read = group["n3"].engine.confirm()
    await group.settle()
    link.frames.rotate(-len(link.frames))
    await group.deliver("n1", "n3")  # delivers the read index, but not the entries
    is_stale = read.done() and not group["n3"].applier.machine.tasks
    is_set_up = isinstance(result.outcomes[0], Modified) and bool(appends)
    group.stop()
    assert is_set_up
    return "a read at a follower is answered before its entries are applied" if is_stale else ""


async def proposal_applies_once_across_failover() -> str:
    """The leader commits a forwarded claim, and crashes before the follower knows. The claim must apply once."""
    group = EngineGroup(3)
    await group.elect("n1")
    group.hold("n1", "n2")
    result = group.submit("n2", take())
    group.submit("n1", put("a"), put("b"))
    await group.settle()
    group["n2"].engine.raft.set_election_timer(1e6)
    await group.kill("n1")
    group.submit("n2", put("c"))  # this request is forwarded to the next leader
    await group.pass_s(2.0)
    claimed = [task for task in group["n3"].applier.machine.tasks.values() if task.work.claims]
    count = len(result.calls)
    group.stop()
    return "" if len(claimed) <= 1 and count == 1 else f"one claim has taken {len(claimed)} tasks"


async def duplicate_proposal_applies_once() -> str:
    """A follower forwards a claim again after reconnecting. The claim must be applied only once."""
    group = EngineGroup(3)
    await group.elect("n1")
    group.submit("n1", put("a"), put("b"))
    await group.settle()
    group.hold("n1", "n2")
    group.hold("n1", "n3")
    group.submit("n2", take())
    await group.settle()
    group.connect("n1", "n2")
    for follower in ("n2", "n3"):
        group.link("n1", follower).is_held = False
    await group.pass_s(1.0)
    claimed = [task for task in group["n1"].applier.machine.tasks.values() if task.work.claims]
    group.stop()
    return "" if len(claimed) == 1 else f"one claim has taken {len(claimed)} tasks"


async def unacknowledged_write_has_unknown_outcome() -> str:
    """A leader replicates an entry but receives no acknowledgement. It must report an unknown outcome."""
    group = EngineGroup(3)
    leader = await group.elect("n1")
    for follower in ("n2", "n3"):
        group.hold(follower, "n1")
    result = group.submit("n1", put("a"))
    await group.settle()
    await group.pass_s(7.0)
    outcome: Any = result.outcomes[0]
    code = outcome.code
    is_applied = "a" in group["n2"].applier.machine.tasks
    is_set_up = leader.disk.memory.last_index > 1
    group.stop()
    assert is_set_up
    return (
        ""
        if code == "outcome_unknown"
        else f"an unknown outcome was reported as {code} (applied: {is_applied})"
    )


def compaction_during_sync_keeps_durable_index() -> str:
    """Compacting the log during a sync must not make entries that were appended meanwhile count as durable."""
    node = WalNode()
    node.append(b"a", b"b")
    number = node.wal.last_number
    node.wal.begin_sync()
    node.append(b"c", b"d")
    node.wal.compact_before(3)
    node.wal.end_sync(number)
    count = node.wal.durable_index
    return "" if count == 2 else f"a sync of two entries has made {count} durable"


def snapshot_omits_uncommitted_configuration() -> str:
    """An isolated leader takes a snapshot and restarts. The snapshot must omit its uncommitted configuration."""
    with simulation_environment():
        return " ".join(_snapshot_isolated_leader())


def _snapshot_isolated_leader() -> list[str]:
    simulation = Simulation(Options(1, 3, 6.0, faults=(), clients=(0,)))
    cluster = simulation.cluster
    world = simulation.world
    for node in cluster.nodes.values():
        node.start()
    client = simulation.clients[0]
    world.after_s(CLIENTS_AFTER_S, lambda: simulation.gateway.process.spawn(client.run))
    world.run_until(3.0)
    leader = cluster.leader
    assert leader is not None
    for other in cluster.nodes:
        cluster.fabric.cut(leader.name, other, is_reset=True)
    engine = leader.engine
    compactor = leader.running._compactor
    compactor._limits = compactor._limits._replace(min_bytes_between=0)
    compactor._last_bytes = 0
    leader.process.deliver(
        lambda: engine.append_config(_config_entry((*engine.members, _LEARNER))) and None
    )
    leader.process.deliver(compactor.consider)
    world.run_until(3.3)
    leader.kill("killed")
    leader.start()
    world.run_until(3.6)
    return cluster.checker.violations

"""Faults of the network: who does not reach whom. Nobody is told: packets vanish, connections stay as they look."""

from random import Random
from typing import Final

import raftq
from raftq.app import TIMEOUT_S
from tests.chaos.faults.context import (
    FaultContext,
    NoTargetError,
    ViolationError,
    both_ways,
    hold_s,
)
from tests.chaos.networks.api import CLIENTS, TEXT, Slow

ADAPT_S: Final = 6.0  # until the nodes have measured a new round-trip time


async def split(context: FaultContext, chance: Random) -> None:
    """A minority and a majority do not reach each other; clients reach both."""
    places = context.places()
    chance.shuffle(places)
    few = chance.randint(1, max(1, (len(places) - 1) // 2))
    async with context.cut(both_ways(places[:few], places[few:])):
        await context.hold(hold_s(chance))


async def isolate_leader(context: FaultContext, chance: Random) -> None:
    """The leader reaches no other node, and none reaches it."""
    leader = await context.leader_place()
    others = [place for place in context.places() if place != leader]
    async with context.cut(both_ways([leader], others)):
        await context.hold(hold_s(chance))


async def one_way(context: FaultContext, chance: Random) -> None:
    """A node is heard and hears nobody, or the reverse; or so it is with one other node only."""
    place = await context.victim_place(chance)
    others = [other for other in context.places() if other != place]
    if chance.random() < 0.4:
        others = [chance.choice(others)]
    is_deaf = chance.random() < 0.5
    async with context.cut((other, place) if is_deaf else (place, other) for other in others):
        await context.hold(hold_s(chance))


async def bridge(context: FaultContext, chance: Random) -> None:
    """Two groups reach each other through one node only, which sees both."""
    places = context.places()
    chance.shuffle(places)
    if len(places) < 3:
        raise NoTargetError("a bridge needs three nodes")
    rest = places[1:]
    half = max(1, len(rest) // 2)
    async with context.cut(both_ways(rest[:half], rest[half:])):
        await context.hold(hold_s(chance))


async def flapping(context: FaultContext, chance: Random) -> None:
    """A node is cut off and comes back, again and again."""
    place = await context.victim_place(chance)
    others = [other for other in context.places() if other != place]
    for _ in range(chance.randint(3, 7)):
        async with context.cut(both_ways([place], others)):
            await context.hold(chance.uniform(0.1, 1.2))
        await context.hold(chance.uniform(0.1, 1.0))
        if context.is_over.is_set():
            return


async def slow(context: FaultContext, chance: Random) -> None:
    """Packets of a node, or of all, take long, some are lost, and few fit on the line."""
    place = await context.victim_place(chance)
    worse = Slow(
        delay_ms=chance.choice((20, 80, 200)),
        loss_percent=chance.choice((0, 2, 10)),
        rate_kbit=chance.choice((512, 2_000)),
    )
    places = [place] if chance.random() < 0.75 else context.places()
    async with context.slow(dict.fromkeys(places, worse)):
        await context.hold(hold_s(chance))


async def delay(context: FaultContext, chance: Random) -> None:
    """The round trip between any two nodes takes 80 or 150 ms, and a node is killed once the timers have adapted."""
    async with context.slow(dict.fromkeys(context.places(), Slow(chance.choice((40, 75))))):
        await context.hold(ADAPT_S)
        async with context.victim(chance) as node:
            context.cluster.kill(node.id)
            await context.hold(2.0)
            await context.bring_back(node)


async def bandwidth(context: FaultContext, _chance: Random) -> None:
    """Each node can send 20 Mbit/s, and one request occupies the leader's link for 1.4 s."""
    cluster = context.cluster
    host, port = cluster.network.client_address(await context.leader_place(), TEXT)
    inserts = [raftq.Insert("/chaos/large/gc=0", "x" * 175_000)] * (20 // (len(cluster.nodes) - 1))
    async with (
        context.slow(dict.fromkeys(context.places(), Slow(rate_kbit=20_000))),
        raftq.AsyncClient(f"raftq://{host}:{port}", timeout=TIMEOUT_S) as client,
    ):
        try:
            term = (await client.cluster()).term
            await client.modify(inserts=inserts)
            await context.hold(2.0)
            problem = "caused an election" if (await client.cluster()).term > term else ""
        except raftq.RaftqError as error:
            problem = f"got {error!r}"
    if problem and context.is_alone:
        raise ViolationError(f"call failed: a large request at 20 Mbit/s {problem}")


async def half_open(context: FaultContext, chance: Random) -> None:
    """A node dies behind a cut: others keep connections to nobody, until it is back and the cut is healed."""
    async with context.victim(chance) as node:
        others = [place for place in context.places() if place != node.place]
        async with context.cut(both_ways([node.place], [*others, CLIENTS])):
            context.cluster.kill(node.id)
            await context.hold(chance.uniform(0.5, 3.0))
        await context.bring_back(node)


async def lose_clients(context: FaultContext, chance: Random) -> None:
    """Clients do not reach a node, or do not hear it; nodes reach each other."""
    place = await context.victim_place(chance)
    links = both_ways([place], [CLIENTS])
    if chance.random() < 0.5:
        links = [chance.choice(links)]
    async with context.cut(links):
        await context.hold(hold_s(chance))

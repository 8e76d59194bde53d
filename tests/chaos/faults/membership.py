"""What an operator does while other things go wrong: hand over the leadership, and change the members."""

import asyncio
from random import Random
from typing import Final

from tests.chaos.faults.context import FaultContext, NoTargetError

_ASK_AGAIN_S: Final = 0.5
_VOTES: Final = frozenset({"leader", "follower"})


async def transfer(context: FaultContext, chance: Random) -> None:
    """The leadership moves on purpose, some times."""
    for _ in range(chance.randint(1, 4)):
        to = chance.choice(["", *context.cluster.nodes])
        told = await context.cluster.order("POST", "/v1/cluster/transfer", {"to": to} if to else {})
        context.note(
            f"leadership transfer to {to or 'any node'}: {'done' if told is not None else 'refused'}"
        )
        await context.hold(chance.uniform(0.2, 1.5))
        if context.is_over.is_set():
            return


async def replace(context: FaultContext, chance: Random) -> None:
    """A new node joins, and once it votes another goes: the leader perhaps, or one that is down.

    It takes as long as it takes; after the end of a round it has to come to its end.
    """
    if not context.cluster.has_room():
        raise NoTargetError("no spare address is free")
    new = context.cluster.add()
    context.note(f"{new.id} joins on host {new.place}")
    await context.bring_back(new)  # a joining node is ready once it is in
    while await context.cluster.role(new.id) not in _VOTES:
        await asyncio.sleep(_ASK_AGAIN_S)
    async with context.victim(chance) as old:
        old.is_leaving = True
        while await context.cluster.role(old.id) != "":
            await context.cluster.order("DELETE", f"/v1/cluster/members/{old.id}")
            await asyncio.sleep(_ASK_AGAIN_S)
        context.note(f"{old.id} is removed")
        await context.cluster.forget(old.id)

"""Changes of the members in the middle of everything: what an operator does, at the worst of times."""

from random import Random

from tests.simulation.faults.context import FaultContext


def add(context: FaultContext, chance: Random) -> None:
    """A new node joins."""
    cluster = context.cluster
    context.victim(chance)
    if len(cluster.member_ids()) >= cluster.size + 2:
        context.spare()
        return
    cluster.order(cluster.add)


def remove(context: FaultContext, chance: Random) -> None:
    """A member goes, perhaps the leader."""
    node = context.victim(chance)
    context.cluster.order(lambda: context.cluster.remove(node.name))


def replace(context: FaultContext, chance: Random) -> None:
    """A new node takes a member's place."""
    node = context.victim(chance)
    context.cluster.order(lambda: context.cluster.replace(node.name))


def transfer(context: FaultContext, chance: Random) -> None:
    """The leadership moves on purpose."""
    context.victim(chance)
    transferees = [
        node for node in context.members() if node is not context.cluster.leader and node.is_serving
    ]
    name = chance.choice(("", chance.choice(transferees or context.members()).name))
    context.cluster.order(lambda: context.cluster.transfer(name))

"""``raftq cluster``: show the nodes and the log time. ``members.py`` has the subcommands that change them."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

import click

from raftq.cli.commands import Entry, LazyGroup, Subcommand
from raftq.cli.error_messages import OK, UNAVAILABLE
from raftq.cli.invocation import Invocation, connection_options, output_option, table_options
from raftq.cli.printing.terminal import echo

if TYPE_CHECKING:
    from raftq.wire.membership import ClusterReply

_SUBCOMMANDS: Final = {
    "Commands": {
        "status": Entry("cluster:status", "Show the nodes (the default)"),
        "time": Entry("cluster:time", "Show the cluster's time"),
        "verify": Entry("verify:verify", "Compare the states of all nodes"),
        "wait": Entry("wait:wait", "Wait until all nodes have caught up"),
        "add": Entry("members:add", "Add a node that is waiting to join"),
        "remove": Entry("members:remove", "Remove a member"),
        "ban": Entry("members:ban", "Remove a node and ban it from rejoining"),
        "promote": Entry("members:promote", "Promote a learner to voter"),
        "replace": Entry("members:replace", "Replace a member with another node"),
        "transfer": Entry("members:transfer", "Transfer leadership to another node"),
        "move": Entry("move_prefix:move", "Move a prefix to another shard"),
        "upgrade": Entry("members:upgrade", "Enable the new features of this version"),
    }
}


@click.command(
    "cluster",
    cls=LazyGroup,
    sections=_SUBCOMMANDS,
    examples=("raftq cluster", "raftq cluster status -o wide", "raftq cluster time"),
    invoke_without_command=True,
)
@table_options
@connection_options
@click.pass_context
def command(ctx: click.Context) -> int:
    """Show or change the nodes of the cluster.

    The exit code is 5 if there is no leader.
    """
    return OK if ctx.invoked_subcommand else _status(ctx.ensure_object(Invocation))


@click.command("status", cls=Subcommand, examples=("raftq cluster status -o wide",))
@table_options
@connection_options
@click.pass_obj
def status(invocation: Invocation) -> int:
    """Show the nodes, which one is the leader, and how much of the log each has applied.

    Asks all nodes in the URL for up to 2 s (--timeout), and shows the view of the leader, or else of a node that has
    one. -o json prints the whole cluster as one document. The other formats have a row for each node.
    """
    return _status(invocation)


def _status(invocation: Invocation) -> int:
    from raftq.cli.cluster_view import fetch_views, print_view

    views = fetch_views(invocation)
    print_view(invocation.printer, views[0])
    if invocation.printer.fmt != "json":
        for line in _summary(views[0], responders={view.node for view in views}):
            invocation.say(line)
    return OK if views[0].leader else UNAVAILABLE


def _summary(cluster: "ClusterReply", responders: set[str]) -> Iterator[str]:
    """Yield the lines below the rows."""
    is_postgres = cluster.backend == "postgres"
    leader = cluster.leader or "none known"
    election = "" if is_postgres else f" leader {leader}, term {cluster.term},"
    yield (
        f"as seen by {cluster.node}: cluster {cluster.cluster_id},{election}"
        f" backend {cluster.backend}, durability {cluster.durability}"
    )
    unheard = [member.id for member in cluster.members if member.id not in responders]
    if not cluster.leader and is_postgres:
        yield f"{cluster.node} cannot use the database"
    elif not cluster.leader and unheard:
        yield f"no view from {', '.join(unheard)}, which may know a leader: not in the URL, or no response"
    # After a partition in one direction, a node's row looks healthy, because the leader still hears from it.
    running = {member.id for member in cluster.members if member.role != "lost"}
    for member in cluster.members:
        if member.id in running and (peers := sorted(running.intersection(member.unreachable))):
            yield f"warning: {member.id} is running, but cannot reach {', '.join(peers)}"
    if cluster.shards:
        shards = [f"{name} ({queues})" for name, queues in cluster.shards.items()]
        yield f"shard {cluster.shard} of {', '.join(shards)}"
    if cluster.banned:
        yield f"banned nodes: {', '.join(cluster.banned)}"
    yield from (f"warning: {warning}" for warning in cluster.warnings)
    yield from (f"note: {note}" for note in cluster.notes)


@click.command("time", cls=Subcommand, examples=("raftq cluster time",))
@output_option
@connection_options
@click.pass_obj
def time(invocation: Invocation) -> None:
    """Show the cluster's time, which determines when tasks are ready and when leases expire."""
    from raftq.cli.times import rfc3339

    printer = invocation.printer
    with invocation.client() as client:
        now_ms = client.time()
    if printer.is_table:
        echo(rfc3339(now_ms))
    else:
        printer.document({"now": rfc3339(now_ms), "now_ms": now_ms})

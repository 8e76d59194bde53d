"""``raftq cluster``: show the nodes and the log time. ``members.py`` has the subcommands that change them."""

from typing import Final

import click

from raftq.cli.commands import Entry, LazyGroup, Subcommand
from raftq.cli.error_messages import OK, UNAVAILABLE
from raftq.cli.invocation import Invocation, connection_options, output_option, table_options
from raftq.cli.terminal import echo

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
    """Show the nodes, which one is the leader, and how much of the log each has applied."""
    return _status(invocation)


def _status(invocation: Invocation) -> int:
    from raftq.cli.columns import MEMBERS
    from raftq.cli.documents import document_of

    printer = invocation.printer
    with invocation.client() as client:
        cluster = client.cluster()
    if printer.is_table:
        printer.rows(MEMBERS, cluster.members)
        leader = cluster.leader or "none known"
        invocation.say(
            f"cluster {cluster.cluster_id}, leader {leader}, term {cluster.term},"
            f" backend {cluster.backend}, durability {cluster.durability}"
        )
        if cluster.shards:
            shards = [f"{name} ({queues})" for name, queues in cluster.shards.items()]
            invocation.say(f"shard {cluster.shard} of {', '.join(shards)}")
        if cluster.banned:
            invocation.say(f"banned nodes: {', '.join(cluster.banned)}")
        for warning in cluster.warnings:
            invocation.say(f"warning: {warning}")
        for note in cluster.notes:
            invocation.say(f"note: {note}")
    else:
        printer.document(document_of(cluster))
    return OK if cluster.leader else UNAVAILABLE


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

"""``raftq topics``: list topics with their subscribers and backlogs. Its subcommands add and remove a subscriber."""

from typing import TYPE_CHECKING, Final

import click
from click.core import ParameterSource

from raftq.cli.commands import Entry, LazyGroup, Subcommand
from raftq.cli.invocation import Invocation, connection_options, table_options
from raftq.cli.job_search import given, not_empty
from raftq.safe_text.command_line import command_line, options_of

if TYPE_CHECKING:
    from raftq.wire.subscriptions import TopicStatus

_SUBCOMMANDS: Final = {
    "Change": {
        "subscribe": Entry("topics:subscribe", "Copy the messages of a topic to a queue"),
        "unsubscribe": Entry("topics:unsubscribe", "Stop copying them"),
        "replay": Entry("topic_replay", "Copy earlier messages to one subscriber"),
    }
}
_NAMES: Final = "/shop/raftq-topics/paid /mail/receipt"


@click.command(
    "topics",
    cls=LazyGroup,
    sections=_SUBCOMMANDS,
    examples=("raftq topics", "raftq topics --path /shop", f"raftq topics subscribe {_NAMES}"),
    invoke_without_command=True,
)
@click.option(
    "--path",
    callback=not_empty,
    metavar="PATH",
    help="Only the topics that are at this path, or have a subscriber there.",
)
@click.option(
    "--limit",
    type=click.IntRange(1, 1_000),
    default=100,
    show_default=True,
    help="Maximum number of topics.",
)
@table_options
@connection_options
@click.pass_context
def command(ctx: click.Context, path: str | None, limit: int) -> None:
    """List the topics, their subscribers, and the messages that wait or have found no subscriber.

    BACKLOG counts the messages that are due, but not yet copied to every subscriber. NO SUBSCRIBER
    counts those in the job history that nobody has received. A topic that you may not read has no counts.
    A subscriber is failing while it has retrying or dead-lettered jobs, and blocked if it can take no copy.
    It is held if the current code lacks its on=. Its messages wait 70 minutes for a rollback.
    """
    if ctx.invoked_subcommand is not None:
        if path or ctx.get_parameter_source("limit") is not ParameterSource.DEFAULT:
            raise click.UsageError("--path and --limit cannot precede a subcommand.")
        return
    from raftq.cli.printing.columns import TOPICS

    invocation = ctx.ensure_object(Invocation)
    with invocation.client() as client:
        found = client.subscriptions.topics(limit=limit, **given({"path": path}))
    invocation.printer.rows(TOPICS, found.topics)
    for topic in found.topics:
        _report_undelivered(invocation, topic)
    for each in {each.queue: each for topic in found.topics for each in topic.subscribers}.values():
        if each.health != "healthy" and isinstance(each.waiting, int):
            counts = (
                f"{each.waiting} waiting, {each.retrying} retrying, {each.failed} dead-lettered"
            )
            invocation.say(f"{each.queue} is {each.health}: {counts}")
    if found.more:
        invocation.say("there are more; --limit N or --path shows them")


def _report_undelivered(invocation: Invocation, topic: "TopicStatus") -> None:
    from raftq.wire.subscriptions import NO_SUBSCRIBER

    for subscriber in topic.subscribers:
        if subscriber.owed or subscriber.error:
            reason = subscriber.error or "it is catching up"
            invocation.say(f"messages of {topic.name} wait for {subscriber.queue}: {reason}")
    for queue in topic.missing:
        invocation.say(
            f"messages of {topic.name} wait for {queue}: no worker has subscribed it yet"
        )
    if topic.unrouted:
        search = command_line(
            "raftq history", topic.name, options=options_of({"text": NO_SUBSCRIBER})
        )
        invocation.say(f"to list the messages that found no subscriber: {search}")


@click.command("subscribe", cls=Subcommand, examples=(f"raftq topics subscribe {_NAMES}",))
@click.argument("topic")
@click.argument("queue")
@connection_options
@click.pass_obj
def subscribe(invocation: Invocation, /, topic: str, queue: str) -> None:
    """Copy each later message of TOPIC to QUEUE, until you unsubscribe. No deploy removes this subscription."""
    with invocation.client() as client:
        is_new = client.subscriptions.add(topic, queue)
    invocation.say(f"{queue} is {'now' if is_new else 'already'} subscribed to {topic}")


@click.command("unsubscribe", cls=Subcommand, examples=(f"raftq topics unsubscribe {_NAMES}",))
@click.argument("topic")
@click.argument("queue")
@connection_options
@click.pass_obj
def unsubscribe(invocation: Invocation, /, topic: str, queue: str) -> None:
    """Stop copying the messages of TOPIC to QUEUE, which keeps the copies that it has.

    It gets none of the messages that still wait for it. A worker whose function has on=TOPIC subscribes it again.
    """
    from raftq.errors import InvalidRequest

    with invocation.client() as client:
        try:
            existed = client.subscriptions.delete(topic, queue, drop_messages=True)
        except InvalidRequest as error:
            # A node of 0.2.0 does not know the field, and always drops the messages.
            if "unknown field `drop_messages`" not in error.detail:
                raise
            existed = client.subscriptions.delete(topic, queue)
    invocation.say(f"{queue} {'is no longer' if existed else 'was not'} subscribed to {topic}")

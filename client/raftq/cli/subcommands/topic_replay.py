"""``raftq topics replay``: give one subscriber the messages that the job history has of a topic."""

from collections import Counter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

from raftq.cli.commands import Subcommand
from raftq.cli.error_messages import ERROR, NOTHING, OK, advise
from raftq.cli.invocation import Invocation, connection_options, mutation_options, yes_option
from raftq.cli.job_search import filter_options, given
from raftq.cli.option_types import PAST_MOMENT
from raftq.cli.progress import Progress
from raftq.safe_text.command_line import command_line

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftq import AsyncClient, Client
    from raftq.wire.history import Gap

_PAGE_RECORDS: Final = 1_000
_CONCURRENCY: Final = 16  # requests, so that several copies share a sync of the log
_NAMES: Final = "/shop/raftq-topics/paid /mail/receipt"


class _Message(NamedTuple):
    id: str
    cursor: str
    is_truncated: bool


@click.command(
    "replay",
    cls=Subcommand,
    examples=(
        f"raftq topics replay {_NAMES} --since 1h --dry-run",
        f"raftq topics replay {_NAMES} --since 2d --until 1d --group acme",
    ),
)
@click.argument("topic")
@click.argument("queue")
@click.option(
    "--since", type=PAST_MOMENT, required=True, help="Those delivered since: 1h, or a time."
)
@click.option("--until", type=PAST_MOMENT, help="Only those delivered before: 10m, or a time.")
@filter_options((), "group")
@mutation_options
@yes_option
@connection_options
@click.pass_obj
def command(invocation: Invocation, /, topic: str, queue: str, **filters: Any) -> int:
    """Copy the messages of TOPIC from the job history to its subscriber QUEUE, even those that it has had before.

    You can safely repeat the command: it skips the messages that it has replayed to QUEUE, as long
    as their jobs exist or are in the history. To replay them once more, give a new --idempotency-key.
    The exit code is 1 if a message cannot be replayed. This needs read on TOPIC and insert on QUEUE.
    """
    from datetime import UTC, datetime

    from raftq.cli.job_actions import fields_of

    with invocation.client() as client:
        _check_subscriber(invocation, client, topic, queue)
        # Convert an age only once, or the period would shrink from one page to the next.
        since_ms = fields_of(client, {"since": filters["since"]})["since"]
        _report_retention(invocation, client, topic, since_ms)
        filters["since"] = datetime.fromtimestamp(since_ms / 1_000, UTC)
        messages = _find(invocation, client, topic, given(filters))
        if not messages:
            invocation.say(f"the history has no such message of {topic}")
            return NOTHING
        replay = _Replay(invocation, client, queue, is_dry=invocation.dry_run)
        if not (invocation.dry_run or invocation.yes):
            preview = _Replay(invocation, client, queue, is_dry=True)
            preview.send(messages)
            if count := preview.outcomes["replayed"]:
                invocation.confirm(f"Replay {_counted(count)} of {topic} to {queue}?")
        try:
            replay.send(messages)
        except BaseException as error:
            advise(error, "run the command again, which skips the messages that it has replayed")
            raise
        finally:
            replay.report()
    return ERROR if replay.outcomes["refused"] else OK


def _check_subscriber(invocation: Invocation, client: "Client", topic: str, queue: str) -> None:
    """Refuse a misspelled queue, whose copies no worker would run, and report the messages without a record yet."""
    for status in client.subscriptions.topics(topic).topics:
        if status.name == topic and any(each.queue == queue for each in status.subscribers):
            if status.backlog:
                count = _counted(status.backlog)
                invocation.say(f"not replayed, because they are still being delivered: {count}")
            return
    subscribe = command_line("raftq topics subscribe", topic, queue)
    raise click.ClickException(f"{queue} does not subscribe to {topic}; first run: {subscribe}")


def _report_retention(invocation: Invocation, client: "Client", topic: str, since_ms: int) -> None:
    """Say if the history cannot have all messages since that moment."""
    from raftq.jobs.history import retention_ms_of
    from raftq.wire.durations import DAY_MS
    from raftq.wire.history import DEFAULT_HISTORY_MS

    setting_ms = retention_ms_of(client.settings(), topic)
    retention_ms = DEFAULT_HISTORY_MS if setting_ms is None else setting_ms
    if not retention_ms:
        invocation.say(f"the history of {topic} is off, so its new messages cannot be replayed")
    elif since_ms < client.time() - retention_ms:
        days = f"{retention_ms / DAY_MS:.3g}d"
        invocation.say(
            f"the history keeps {topic} only for {days}: older messages cannot be replayed"
        )


def _find(
    invocation: Invocation, client: "Client", topic: str, filters: dict[str, Any]
) -> list[_Message]:
    """Return the delivered messages that match, oldest first."""
    from raftq.cli.subcommands.history import say_gaps

    messages: list[_Message] = []
    gaps: list[Gap] = []
    cursor, progress = "", Progress(invocation)
    while True:
        page = client.history.search(
            queue=topic, state="finished", limit=_PAGE_RECORDS, cursor=cursor, **filters
        )
        messages += [
            _Message(record.id, record.cursor, bool(record.truncated)) for record in page.records
        ]
        gaps += [gap for gap in page.gaps if gap not in gaps]
        if not (cursor := page.next):
            say_gaps(invocation, gaps)
            return messages[::-1]
        progress.update(f"{len(messages):,} messages found so far")


class _Replay:
    """Sends one request for each message, and counts the outcomes."""

    def __init__(
        self, invocation: Invocation, client: "Client", queue: str, *, is_dry: bool
    ) -> None:
        self.outcomes = Counter[str]()
        self._invocation = invocation
        self._client = client
        self._queue = queue
        self._is_dry = is_dry
        self._refusals: list[str] = []

    def send(self, messages: "Sequence[_Message]") -> None:
        """Replay the messages. Raises the first error that does not concern just one of them."""
        from functools import partial

        from raftq.client.sync_client import bridge_of

        progress = Progress(self._invocation)
        with progress.deferring_interrupt():
            for start in range(0, len(messages), _CONCURRENCY):
                progress.update(f"{start:,} of {len(messages):,} messages so far")
                some = messages[start : start + _CONCURRENCY]
                bridge_of(self._client).run(partial(self._send_together, some))

    async def _send_together(self, messages: "Sequence[_Message]", client: "AsyncClient") -> None:
        import asyncio

        sending = [self._send_one(client, message) for message in messages]
        for error in await asyncio.gather(*sending, return_exceptions=True):
            if error is not None:
                raise error

    async def _send_one(self, client: "AsyncClient", message: _Message) -> None:
        from hashlib import blake2b

        from raftq.cli.job_actions import MAX_DETAILS
        from raftq.client.async_client import calls_of
        from raftq.errors import RaftqError
        from raftq.wire.jobs import RerunReply, RerunRequest

        calls = calls_of(client)
        request = RerunRequest(
            id=message.id, record=message.cursor, to=self._queue, claimant=calls.claimant, dry_run=self._is_dry
        )  # fmt: skip
        names = f"{self._invocation.idempotency_key} {self._queue} {message.id} {message.cursor}"
        key = blake2b(names.encode(), digest_size=16).hexdigest()
        try:
            reply = await calls.change("rerun", request, RerunReply, key)
        except RaftqError as error:
            # The record has expired meanwhile, or is incomplete.
            if error.code != "task_not_found" and not (
                message.is_truncated and error.code == "invalid"
            ):
                raise
            self.outcomes["refused"] += 1
            if len(self._refusals) < MAX_DETAILS:
                self._refusals.append(str(error))
        else:
            self.outcomes["skipped" if reply.duplicate else "replayed"] += 1

    def report(self) -> None:
        """Say what has happened so far."""
        say, outcomes = self._invocation.say, self.outcomes
        self._invocation.say_done(_counted(outcomes["replayed"]), f"replayed to {self._queue}")
        if outcomes["skipped"]:
            say(
                f"{_counted(outcomes['skipped'])} skipped, because an earlier replay has copied them"
            )
        if outcomes["refused"]:
            say(f"{_counted(outcomes['refused'])} cannot be replayed, such as:")
            for refusal in self._refusals:
                say(refusal)


def _counted(messages: int) -> str:
    return "1 message" if messages == 1 else f"{messages} messages"

"""``raftq task put``: insert one task, or one for each line of a file."""

import io
import json
import re
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, BinaryIO, NamedTuple, TypedDict, Unpack

import click

from raftq.cli.commands import Subcommand, options_as_typed
from raftq.cli.error_messages import advise
from raftq.cli.invocation import (
    Invocation,
    claimant_option,
    connection_options,
    mutation_options,
    table_options,
)
from raftq.cli.option_types import DURATION, MOMENT
from raftq.cli.printing.terminal import echo
from raftq.cli.value_input import as_option, parse_value

if TYPE_CHECKING:
    from raftq.model.tasks import Insert


class TaskOptions(TypedDict):
    """The options that describe the new task."""

    file: BinaryIO | None
    lines: bool
    syntax: str | None
    as_bytes: bool
    id_: str | None
    task_key: str
    replace: bool
    at: int | None
    delay: float | None
    expires: float | None
    priority: int
    group: str
    headers: tuple[str, ...]
    costs: tuple[str, ...]


class _Line(NamedTuple):
    number: int
    insert: "Insert"


@click.command(
    "put",
    cls=Subcommand,
    examples=(
        """raftq task put emails '{"to":"ada@example.org"}'""",
        "raftq task put emails --delay 10m --id welcome-7 < mail.json",
        "raftq task put urls --lines --file urls.txt",
        "raftq task put images --bytes --file photo.jpg",
    ),
)
@click.argument("queue")
@click.argument("value", required=False)
@click.option("--file", type=click.File("rb"), help="Read the value from a file; - is stdin.")
@click.option("--lines", is_flag=True, help="Insert one task per line.")
@as_option
@click.option("--bytes", "as_bytes", is_flag=True, help="Store the value as raw bytes.")
@click.option("--id", "id_", metavar="ID", help="The task's id; refused if it is already in use.")
@click.option(
    "--task-key",
    default="",
    help="Insert nothing if a task of the queue has this key, unless it is dead-lettered or cancelled.",
)
@click.option("--replace", is_flag=True, help="Replace the task with the key, in any state.")
@click.option("--at", type=MOMENT, help="When the task becomes ready.")
@click.option("--delay", type=DURATION, help="Delay until the task becomes ready.")
@click.option(
    "--expires", type=DURATION, help="Delete the task if no worker starts it within this time."
)
@click.option(
    "--group",
    default="",
    help="The task's group, such as a customer. Groups share the workers.",
)
@click.option(
    "--priority",
    type=int,
    default=0,
    help="Higher values are claimed first. A plain queue needs the order priority.",
)
@click.option(
    "--header",
    "headers",
    metavar="NAME=VALUE",
    multiple=True,
    help="Metadata beside the value, such as a trace context. Can be repeated.",
)
@click.option(
    "--cost",
    "costs",
    metavar="UNIT=AMOUNT",
    multiple=True,
    help="What each claim charges to budgets, such as tokens=1200. Can be repeated.",
)
@claimant_option
@mutation_options
@table_options
@connection_options
@click.pass_obj
def command(
    invocation: Invocation, queue: str, value: str | None, **options: Unpack[TaskOptions]
) -> None:
    """Insert a task into QUEUE.

    VALUE is JSON or plain text. Without VALUE, it is read from --file or from stdin. With --lines, blank
    lines are skipped, and the others must all be JSON or all be text.
    """
    from raftq.cli.reports import report_rows

    _check_options(value, options)
    stream = _input_stream(value, options)
    if options["lines"]:
        assert stream is not None
        # Latin-1 maps each byte to itself, so this only splits lines: at LF, CRLF or CR.
        _put_lines(invocation, queue, io.TextIOWrapper(stream, "latin-1"), options)
        return
    body = stream.read() if stream is not None else (value or "").encode()
    parsed = body if options["as_bytes"] else parse_value(body, options["syntax"]).text
    insert = _make_insert(queue, parsed, options)
    with invocation.client() as client:
        result = client.modify(
            inserts=[insert],
            dry_run=invocation.dry_run,
            idempotency_key=invocation.idempotency_key,
        )
        (task,) = result.inserted
        report_rows(invocation, client, [task], "kept" if task.duplicate else "put")


def _put_lines(
    invocation: Invocation, queue: str, file: io.TextIOWrapper, options: TaskOptions
) -> None:
    """Insert the tasks of the lines in batches. If a batch fails, print how to insert the rest."""
    from raftq.cli.reports import report_rows
    from raftq.client.bulk import batches

    key = invocation.idempotency_key
    count = last_line = 0
    lines = _parse_lines(queue, file, options)
    extra_bytes = len(json.dumps([options["headers"], options["costs"]]))
    with invocation.client() as client:
        try:
            for number, batch in enumerate(
                batches(lines, lambda line: line.insert.value, extra_bytes), 1
            ):
                result = client.modify(
                    inserts=[line.insert for line in batch],
                    dry_run=invocation.dry_run,
                    idempotency_key=key,
                )
                count += len(batch)
                last_line = batch[-1].number
                # The next batch is another request, so it needs its own key: KEY.1, KEY.2 and so on.
                key = f"{invocation.idempotency_key}.{number}" if key else ""
                report_rows(invocation, client, result.inserted, "put")
        except Exception as error:
            if count and not invocation.dry_run:
                # Without --idempotency-key, the client has generated a key, which only the error contains.
                failed_key = getattr(error, "idempotency_key", "") or key
                _print_resume_hint(invocation, queue, count, last_line, failed_key, file)
                advise(error, "within four minutes, run the command above")
            raise
    if not count:
        invocation.say("the input has no values")


def _print_resume_hint(
    invocation: Invocation, queue: str, count: int, last_line: int, key: str, file: io.TextIOWrapper
) -> None:
    """Print which lines were stored, and a command for the rest. ``key`` prevents storing the failed batch twice."""
    from shlex import join

    from raftq.transport.urls import split_secret

    args = options_as_typed(click.get_current_context(), "file", "lines", "idempotency_key")
    _, token = split_secret(invocation.resolved_url)
    if token:
        args = [arg.replace(f"://{token}@", "://***@") for arg in args]
    if key:
        args += ["--idempotency-key", key]
    rest = f"tail -n +{last_line + 1} FILE"
    if file.newlines not in ("\n", "\r\n", ("\n", "\r\n")):  # tail does not count a CR alone
        rest = rf"perl -pe 's/\r\n?/\n/g' FILE | tail -n +{last_line + 1}"
    echo(
        f"Tasks stored: {count}, from the lines up to {last_line}."
        " Leave these lines out when you run the command again:",
        f"  {rest} | {join(['raftq', 'task', 'put', queue, '--lines', *args])}",
        err=True,
    )


def _check_options(value: str | None, options: TaskOptions) -> None:
    if value is not None and options["file"] is not None:
        raise click.UsageError("VALUE and --file are mutually exclusive.")
    if options["lines"] and value is not None:
        raise click.UsageError("--lines reads --file or stdin, so VALUE is not allowed.")
    if options["lines"] and options["id_"] is not None:
        raise click.UsageError("--lines inserts many tasks, so --id is not allowed.")
    if options["lines"] and options["task_key"]:
        raise click.UsageError("--lines inserts many tasks, so --task-key is not allowed.")
    if options["as_bytes"] and options["syntax"]:
        raise click.UsageError("--as and --bytes are mutually exclusive.")
    if options["replace"] and not options["task_key"]:
        raise click.UsageError("--replace needs --task-key.")
    if options["at"] is not None and options["delay"] is not None:
        raise click.UsageError("--at and --delay are mutually exclusive.")
    if not all("=" in header for header in options["headers"]):
        raise click.UsageError("--header takes NAME=VALUE.")
    if not all(re.fullmatch("[^=]+=[0-9]{1,13}", cost) for cost in options["costs"]):
        raise click.UsageError("--cost takes UNIT=AMOUNT, with a whole number: tokens=1200.")
    _check_names_differ("--header", options["headers"])
    _check_names_differ("--cost", options["costs"])


def _check_names_differ(option: str, pairs: Iterable[str]) -> None:
    for name, count in Counter(pair.partition("=")[0] for pair in pairs).items():
        if count > 1:
            raise click.UsageError(f"{option} has {name} more than once.")


def _input_stream(value: str | None, options: TaskOptions) -> BinaryIO | None:
    """Return the stream to read the value from, or None if the value is on the command line."""
    if value is not None:
        return None
    if options["file"] is not None:
        return options["file"]
    if sys.stdin is None or sys.stdin.isatty():
        if options["lines"]:
            raise click.UsageError("--lines reads --file or stdin.")
        raise click.UsageError("A value is missing: give VALUE or --file, or pipe it in.")
    return sys.stdin.buffer


class BadLine(click.UsageError):
    """An input line that is not a valid value."""

    advice = "correct the line, then run the command again"


def _parse_lines(queue: str, file: Iterable[str], options: TaskOptions) -> Iterator[_Line]:
    """Yield the line number and the task for each line that is not blank."""
    first_lines: dict[str, int] = {}  # of JSON, and of text
    for number, line in enumerate(file, 1):
        body = line.removesuffix("\n").encode("latin-1")
        if not body.decode("utf-8-sig", "replace").strip():
            continue
        value: object = body
        if not options["as_bytes"]:
            try:
                value, is_json = parse_value(body, options["syntax"])
            except click.UsageError as error:
                raise BadLine(f"line {number} of the input: {error.message}") from None
            first_lines.setdefault("JSON" if is_json else "text", number)
            if len(first_lines) > 1:
                kinds = ", but ".join(
                    f"line {number} is {kind}" for kind, number in first_lines.items()
                )
                raise BadLine(f"{kinds}. To store each line as a string, pass --as text.")
        yield _Line(number, _make_insert(queue, value, options))


def _make_insert(queue: str, value: object, options: TaskOptions) -> "Insert":
    from raftq.model.tasks import Insert

    costs = [cost.split("=") for cost in options["costs"]]
    return Insert(
        queue,
        value,
        id=options["id_"],
        key=options["task_key"],
        if_key_exists="replace" if options["replace"] else "replace_failed",
        at=options["at"],
        delay=options["delay"],
        expires=options["expires"],
        priority=options["priority"],
        group=options["group"],
        headers=dict(header.split("=", 1) for header in options["headers"]) or None,
        cost={unit: int(amount) for unit, amount in costs} or None,
    )

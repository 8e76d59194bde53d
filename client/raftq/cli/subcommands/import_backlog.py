"""``raftq import celery|rq|taskmaster|perfectqueue``: import the pending tasks of another queue system into raftq.

The readers in ``adapters/backlogs`` are generators. While ``_import`` consumes them, they count in
``not_imported`` the tasks that they leave behind, by reason.
"""

from collections import Counter
from collections.abc import Iterable
from contextlib import nullcontext
from itertools import chain
from typing import TYPE_CHECKING, Any

import click

from raftq.cli.commands import Subcommand
from raftq.cli.error_messages import ERROR, OK
from raftq.cli.invocation import Invocation, connection_options, dry_run_option, table_options
from raftq.cli.terminal import echo

if TYPE_CHECKING:
    from raftq import Client
    from raftq.adapters.backlogs.importer import ImportCounts, PendingTask
    from raftq.adapters.celery.layout import Location
    from raftq.model.docs import DocInsert


class _ImportCommand(Subcommand):
    """A subcommand whose errors do not show the password of its source. The source's driver decides what is valid."""

    allow_extra_args = True  # click's error would quote them, and one could be "password=..."

    def invoke(self, ctx: click.Context) -> Any:
        from raftq.errors import RaftqError
        from raftq.wire.passwords import mask_credentials

        if ctx.args:
            raise click.UsageError("too many arguments: put a source with spaces in quotes", ctx)
        try:
            return super().invoke(ctx)
        except (click.ClickException, BrokenPipeError):
            raise
        except Exception as error:
            if isinstance(error, RaftqError) and error.code != "source_error":
                raise
            message = str(error)
            for name in ("source", "results", "management"):
                message = mask_credentials(message, ctx.params.get(name) or "")
            if message == str(error):
                raise
            raise RaftqError(" ".join(message.split()), code="source_error") from None


@click.command(
    "celery",
    cls=_ImportCommand,
    examples=(
        "raftq import celery redis://old:6379/0 --url raftq://n1:7979",
        "raftq import celery amqp://user:password@old/shop --url raftq://n1:7979",
    ),
)
@click.argument("source", metavar="BROKER_URL")
@click.option(
    "--results",
    metavar="REDIS_URL",
    help="The old result_backend, unless it is the Redis database of the broker.",
)
@click.option(
    "--management",
    metavar="URL",
    help="RabbitMQ's management plugin.  [http://BROKER:15672; for amqps, https://BROKER:15671]",
)
@click.option(
    "--key-prefix",
    default="",
    help="The global_keyprefix of the broker and the results, if you have set it.",
)
@dry_run_option
@table_options
@connection_options
@click.pass_obj
def celery(
    invocation: Invocation,
    source: str,
    results: str | None,
    management: str | None,
    key_prefix: str,
) -> int:
    """Import the pending tasks of a Celery broker on Redis or RabbitMQ, plus results and unfinished chords.

    --url is the new broker_url of your application. The command is safe to rerun: it skips what it has already
    imported. Nothing is deleted in Redis. In RabbitMQ, each task is deleted as soon as raftq has it. If something is
    not imported, stderr lists it and the exit code is 1.
    """
    if management and "@" in management:
        raise click.UsageError("--management takes no user: it uses the credentials of BROKER_URL")

    from raftq.adapters.backlogs.importer import import_driver

    import_driver("kombu", "raftq[celery]")  # the modules below need it

    from raftq.adapters.backlogs.celery_redis import read_tasks
    from raftq.adapters.backlogs.celery_results import read_results
    from raftq.adapters.celery.layout import parse_location

    # --url is Celery's broker_url here, so it also says where in raftq the tasks go. The client needs only the nodes.
    location = parse_location(invocation.resolved_url)
    invocation.url = location.nodes or ""  # "" means the default URL
    if source.startswith(("amqp://", "amqps://", "pyamqp://")):
        result_docs = read_results(results, location, key_prefix) if results else ()
        return _import_from_rabbitmq(invocation, source, management, location, result_docs)
    not_imported = Counter[str]()
    # Import results first, because workers that are already running need the progress of chords.
    items: Iterable[PendingTask | DocInsert] = chain(
        read_results(results or source, location, key_prefix),
        read_tasks(source, location, not_imported, key_prefix),
    )
    return _import(invocation, items, not_imported=not_imported)


def _import_from_rabbitmq(
    invocation: Invocation,
    source: str,
    management: str | None,
    location: "Location",
    results: "Iterable[DocInsert]",
) -> int:
    from raftq.adapters.backlogs import celery_rabbitmq as rabbitmq

    not_imported = Counter[str]()
    with rabbitmq.create_connection(source) as broker:
        management_api = rabbitmq.management_api(broker, management)
        if invocation.dry_run:  # only count, because reading a message takes it from its queue
            counts = {
                count.queue: count
                for count in rabbitmq.count_messages(broker, location, management_api)
            }
            return _import(invocation, results, counts=counts)
        tasks = rabbitmq.read_tasks(broker, location, management_api, not_imported)
        items: Iterable[PendingTask | DocInsert] = chain(results, tasks)
        status = _import(invocation, items, not_imported=not_imported)
        # RabbitMQ could forget the last deletions if the connection closed at once.
        rabbitmq.finish_deleting(broker, management_api)
        return status


@click.command(
    "rq",
    cls=_ImportCommand,
    examples=("raftq import rq redis://old:6379/0 shop",),
)
@click.argument("source", metavar="REDIS_URL")
@click.argument("modules", nargs=-1, required=True, metavar="MODULE...")
@dry_run_option
@table_options
@connection_options
@click.pass_obj
def rq(invocation: Invocation, source: str, modules: tuple[str, ...]) -> int:
    """Import the pending jobs of RQ. MODULE defines their functions with @app.job.

    Nothing is deleted in Redis. The command is safe to rerun: it skips what it has already imported. The exit code is 1
    if jobs stay in RQ, because no MODULE has their function, or because they wait for other jobs. stderr shows how many
    were not imported, and which features the imported jobs have lost, such as callbacks.
    """
    from raftq.adapters.backlogs.rq_redis import read_tasks
    from raftq.cli.user_code import client_for_apps, load_apps

    not_imported, lost_features = Counter[str](), Counter[str]()
    apps = load_apps(modules)
    tasks = read_tasks(source, apps, not_imported, lost_features)
    with client_for_apps(apps, invocation) as client:
        status = _import(invocation, tasks, not_imported=not_imported, client=client)
    for feature, count in lost_features.most_common():
        echo(f"{count} imported without {feature}", err=True)
    return status


@click.command(
    "taskmaster",
    cls=_ImportCommand,
    examples=("raftq import taskmaster postgresql://user:password@db/shop",),
)
@click.argument("source", metavar="POSTGRESQL_URL")
@click.option("--table", default="taskmaster_jobs", show_default=True)
@dry_run_option
@table_options
@connection_options
@click.pass_obj
def taskmaster(invocation: Invocation, source: str, table: str) -> int:
    """Import the jobs in a table of Taskmaster into queues of the same names.

    Rejected jobs go to the dead-letter queues. Nothing is deleted in PostgreSQL. The command is safe to rerun: it skips
    what it has already imported.
    """
    from raftq.adapters.backlogs.tables import read_taskmaster

    return _import(invocation, read_taskmaster(source, table))


@click.command(
    "perfectqueue",
    cls=_ImportCommand,
    examples=("raftq import perfectqueue mysql://user:password@db/shop jobs",),
)
@click.argument("source", metavar="MYSQL_URL")
@click.argument("table")
@dry_run_option
@table_options
@connection_options
@click.pass_obj
def perfectqueue(invocation: Invocation, source: str, table: str) -> int:
    """Import the unfinished tasks in a table of PerfectQueue, each into the queue /TABLE/TYPE.

    Nothing is deleted in MySQL. The command is safe to rerun: it skips what it has already imported.
    """
    from raftq.adapters.backlogs.tables import read_perfectqueue

    return _import(invocation, read_perfectqueue(source, table))


def _import(
    invocation: Invocation,
    items: "Iterable[PendingTask | DocInsert]",
    *,
    not_imported: Counter[str] | None = None,
    client: "Client | None" = None,
    counts: "dict[str, ImportCounts] | None" = None,
) -> int:
    """Import the items, and return the exit code. The table of counts is printed even after an error.

    Args:
        invocation: the shared options.
        items: the tasks and docs to insert.
        not_imported: the counter that the reader of ``items`` fills, if it can leave tasks behind.
        client: a client to use instead of opening one.
        counts: rows to print for tasks that the caller has counted itself.
    """
    from raftq.adapters.backlogs.importer import import_items
    from raftq.cli.columns import IMPORTED

    counts = {} if counts is None else counts
    not_imported = Counter() if not_imported is None else not_imported
    try:
        with nullcontext(client) if client else invocation.client() as connected_client:
            import_items(connected_client, items, counts, not_imported, dry_run=invocation.dry_run)
    finally:
        invocation.printer.rows(IMPORTED, list(counts.values()))
        if invocation.dry_run:
            invocation.say("dry run, nothing was changed")
    for reason, count in not_imported.most_common():
        echo(f"{count} not imported: {reason}", err=True)
    return ERROR if not_imported else OK

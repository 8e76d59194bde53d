"""Protect the queues that had the name of a topic before topics existed.

The relay would take their tasks for messages without a subscriber, and finish them. Nothing in a task tells the two
apart. So the two steps that would hand such a queue to the relay are refused: the upgrade to log format 2, and the
import of an older export into that format. A queue with a subscriber is a topic for certain, and stops no upgrade.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

from raftq.wire.names import is_topic, work_queue_of
from raftq_cluster.backends.api import Backend, ReadResult
from raftq_cluster.core.outcomes import DocRow
from raftq_cluster.core.queries import Docs, Failures, Queues, TopicNames
from raftq_cluster.core.snapshots.snapshot import QUEUE, Record
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.topics import stored

ADVICE: Final = (
    "move its tasks and programs to a queue with another name, or, if it is a topic, subscribe a queue"
    " with 'raftq topics subscribe'"
)
_MAX_NAMED: Final = 10  # of the queues in an error
_MAX_FAILURES: Final = 10_000


async def check_upgrade(
    backend: Backend,
    read: Callable[[Docs], Awaitable[ReadResult[list[DocRow]]]],
    polled: Iterable[str],
) -> None:
    """Raise ``change_refused`` if a queue in use has the name of a topic, but no subscriber.

    A queue is in use if it has tasks, also dead-lettered ones, or if it is among those ``polled`` by workers. ``read``
    must reach the shard that has the subscriptions.
    """
    topics = tuple((await backend.read(TopicNames())).value)
    queues = (await backend.read(Queues((), topics, len(topics)))).value if topics else []
    failures = (await backend.read(Failures((), _MAX_FAILURES))).value
    failed = [work_queue_of(failure.queue, failure.origin) for failure in failures]
    names = set(filter(is_topic, [*[queue.name for queue in queues], *failed, *polled]))
    if names:
        docs = (await read(stored.docs_query(None, omit_values=True))).value
        names -= {doc.key for doc in stored.valid_docs(docs)}
    if names:
        raise Refusal(
            "change_refused",
            f"after the upgrade, nodes would take {_listed(names)} for a topic without subscribers, and finish"
            f" its tasks: {ADVICE}",
        )


def check_import(records: Sequence[Record]) -> None:
    """Raise ``import_refused`` if these records of an export from before topics have a queue with the name of one."""
    if names := {
        record[1] for record in records if record[0] == QUEUE and is_topic(work_queue_of(record[1]))
    }:
        raise Refusal(
            "import_refused",
            f"the file is from before topics, and nodes would now take {_listed(names)} for one, and finish its"
            f" tasks. Repeat the import with --paused, and before you resume the queues, {ADVICE}",
        )


def _listed(names: set[str]) -> str:
    more = f" and {len(names) - _MAX_NAMED} more" if len(names) > _MAX_NAMED else ""
    return ", ".join(sorted(names)[:_MAX_NAMED]) + more

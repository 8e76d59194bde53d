"""Help to explain an error, by finding what the tasks that failed with it have in common.

A *trait* is something that tasks can share: a field of their value, their group, or the worker, host or release that
ran them. A trait is reported if at least half of the failed tasks have it, and other tasks of the queue have it
significantly less often.

These other tasks are the successful tasks in the job history. If the history has none, they are the queued tasks
without an error. If the caller can read no other tasks at all, the comparison is skipped.

Only a sample of tasks and events is examined, so the cost does not grow with the number of tasks.
"""

import json
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from math import comb
from typing import Final, Literal, NamedTuple, TypeAlias

from msgspec import MsgspecError, Raw, convert
from msgspec.json import decode

from raftq.wire import diagnosis
from raftq.wire.diagnosis import FailureReply, FailureRequest, SharedTrait
from raftq.wire.events import Event, Kind
from raftq.wire.history import SearchRequest
from raftq.wire.worker_names import host_of, release_of
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Failure, TaskRow
from raftq_cluster.core.queries import OneFailure, Tasks
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.refusals import Refusal

# How many tasks without an error are sampled, to compare them with the failed tasks.
MAX_OTHERS: Final = 50
# How many completed tasks are sampled. Their workers are compared with the workers that ran the failed tasks.
MAX_DONE: Final = 200
MAX_VALUE_BYTES: Final = 16 * 1024  # a task with a larger value is skipped
# Only this many fields of a task's JSON value are examined.
MAX_FIELDS: Final = 100
# A field of a task's value is ignored if its text has more characters than this.
MAX_TEXT: Final = 200
MAX_TRAITS: Final = 5
# A trait is a property that failed tasks share, such as their worker. Traits are reported only if there are at least
# this many failed tasks.
MIN_TASKS: Final = 3
# A trait is reported only if at least this fraction of the failed tasks has it.
MIN_SHARED: Final = 0.5
# A trait that all tasks have explains nothing. So its frequency among the failed tasks, minus its frequency among the
# other tasks, must exceed this value.
MIN_EXCESS: Final = 0.2
# That difference must also be statistically significant: its p-value must be at most this.
MAX_P_VALUE: Final = 0.01


class Trait(NamedTuple):
    """A property that failed tasks may have in common, such as their worker or a field of their value."""

    kind: Literal["value", "group", "worker", "host", "release"]
    name: str  # the name of the field, if ``kind`` is "value"
    text: str


Traits: TypeAlias = Collection[Trait]  # the traits of one task


async def explain(service: ServiceApi, request: FailureRequest) -> tuple[int, FailureReply]:
    """Return the log index and the explanation of the error that a request names.

    Raises:
        Refusal: ``task_not_found`` if no task of ``request.queue`` has failed with this error. Errors of
            ``service.read`` also propagate.
    """
    question = OneFailure(
        request.queue, request.error or "", retried=request.retried, group=request.group or ""
    )
    answer = await service.read(question, stale=request.consistency == "stale")
    failure = answer.value
    if failure is None:
        why = f"no task of {request.queue} has failed with this error"
        raise Refusal("task_not_found", why, index=answer.index)
    # ``failure.queue`` is where the tasks are now, and ``failure.origin`` is where they failed. Tasks that will be
    # retried have not moved, so both are the same queue.
    if request.retried:
        failure = failure._replace(origin=failure.queue)
    # Read a sample of failed tasks of all ages. The newest tasks alone could be alike merely because they were enqueued
    # together.
    failed = await _read_tasks(service, failure.queue, failure.sample)
    failed_traits = [_traits_of_task(row) for row in failed]
    other_traits = await _traits_of_successes(service, failure.origin) or [
        _traits_of_task(row) for row in await _read_tasks(service, failure.origin) if not row.err
    ]
    shared = list(_shared_traits(failed_traits, other_traits))
    # Compare workers using only the newest failures, because the set of workers changes over time.
    newest = await _read_tasks(service, failure.queue, failure.examples)
    shared += await _shared_workers(service, failure, newest, retried=request.retried)
    shared.sort(key=_excess, reverse=True)
    reply = FailureReply(
        failure=failure_documents(service, [failure], retried=request.retried)[0],
        sampled=len(failed),
        others=len(other_traits),
        shared=shared[:MAX_TRAITS],
    )
    return answer.index, reply


def failure_documents(
    service: ServiceApi, failures: Sequence[Failure], *, retried: bool
) -> list[diagnosis.Failure]:
    """Convert ``Failure`` rows to response documents.

    A document's field ``first`` is the time at which the error began. A ``problems`` response has the same time in
    its field ``since``.
    """
    documents = [convert(failure._asdict(), diagnosis.Failure) for failure in failures]
    if retried:
        # Set ``first`` to the time at which the queue began to fail, according to its statistics. The tasks cannot
        # provide that time, because a retried task records only its last attempt.
        began = {queue.name: queue.since for queue in service.events().statistics().failing()}
        for document in documents:
            since = began.get(document.queue, 0)
            document.first = since if since <= document.last else 0
    return documents


async def _read_tasks(service: ServiceApi, queue: str, ids: tuple[str, ...] = ()) -> list[TaskRow]:
    """Read tasks of a queue, and skip tasks with large values.

    Return [] if the read is forbidden, or if it finds damaged data.
    """
    limit = len(ids) or MAX_OTHERS
    query = Tasks(queue, "", ids, limit, omit_values=False, max_value_bytes=MAX_VALUE_BYTES)
    try:
        rows = (await service.read(query, stale=True)).value
    except Refusal as refusal:
        if refusal.code not in ("forbidden", "value_damaged"):
            raise
        return []
    return [row for row in rows if row.value_bytes <= MAX_VALUE_BYTES]


# --- shared traits -------------------------------------------------------------------------------


def _traits_of_task(row: TaskRow) -> Traits:
    return list(_traits(row.group, row.data if row.encoding == op.JSON else b""))


async def _traits_of_successes(service: ServiceApi, queue: str) -> list[Traits]:
    """Return the traits of the newest successful tasks in the job history; [] if it is unavailable or forbidden."""
    request = SearchRequest(queue=queue, state="finished", limit=MAX_OTHERS)
    try:
        records = (await service.history().search(request)).records
    except Refusal:
        return []
    return [
        list(_traits(record.group, bytes(record.value or b"")))
        for record in records
        if "value" not in record.truncated
    ]


def _traits(group: str, json_value: bytes) -> Iterator[Trait]:
    if group:
        yield Trait("group", "", group)
    try:
        fields = decode(json_value, type=dict[str, Raw])  # as Raw, numbers keep all their digits
    except (MsgspecError, ValueError):  # it is not a JSON object
        return
    for name, raw in islice(fields.items(), MAX_FIELDS):
        if (text := bytes(raw).decode(errors="replace")).startswith(("{", "[")):
            continue
        text = json.loads(text) if text.startswith('"') else text
        if len(text) <= MAX_TEXT:
            yield Trait("value", name, text)


def _shared_traits(failed: Sequence[Traits], others: Sequence[Traits]) -> Iterator[SharedTrait]:
    """Yield the traits that at least half of the failed tasks have, and that are significantly rarer in ``others``."""
    if len(failed) < MIN_TASKS:
        return
    among_others = _count(others)
    for trait, tasks in _count(failed).items():
        if tasks / len(failed) < MIN_SHARED:
            continue
        shared = SharedTrait(
            kind=trait.kind,
            name=trait.name,
            value=trait.text,
            tasks=tasks,
            of=len(failed),
            others=among_others[trait],
            others_of=len(others),
        )
        p_value = _p_value(tasks, len(failed), among_others[trait], len(others))
        if not others or (_excess(shared) > MIN_EXCESS and p_value <= MAX_P_VALUE):
            yield shared


def _p_value(failed_with: int, failed_total: int, others_with: int, others_total: int) -> float:
    """Return the probability that at least this many failed tasks have a trait by chance (Fisher's exact test)."""
    all_with = failed_with + others_with
    ways = sum(
        comb(failed_total, count) * comb(others_total, all_with - count)
        for count in range(failed_with, all_with + 1)
    )
    return ways / comb(failed_total + others_total, all_with)


def _count(tasks: Iterable[Traits]) -> Counter[Trait]:
    return Counter(trait for traits in tasks for trait in traits)


def _excess(trait: SharedTrait) -> float:
    """Return how much more common a trait is among the failed tasks than among the others: 90 % and 20 % give 0.7."""
    other_fraction = trait.others / trait.others_of if trait.others_of else 0.0
    return trait.tasks / trait.of - other_fraction


async def _shared_workers(
    service: ServiceApi, failure: Failure, failed: list[TaskRow], *, retried: bool
) -> list[SharedTrait]:
    """Return the workers, hosts or releases that are significantly more common among the failed tasks.

    The failed tasks are compared with the tasks that have succeeded since the first of these failures.
    """
    if not failed:
        return []
    events = service.events()
    kind: Kind = "retried" if retried else "failed"
    begin_ms = min(row.modified for row in failed)
    ids = [row.id for row in failed]
    failed_events = await events.of_queue(failure.origin, kind, begin_ms, len(ids), ids)
    done_events = await events.of_queue(failure.origin, "done", begin_ms, MAX_DONE)
    failed_traits = [_worker_traits(event) for event in failed_events]
    done_traits = [_worker_traits(event) for event in done_events]
    shared = list(_shared_traits(failed_traits, done_traits))
    # Avoid redundant findings. If the failed tasks share a release, report only the release, and not its workers and
    # hosts. Otherwise, if they share a worker, report the worker and not its host.
    for preferred_kind in ("release", "worker"):
        if preferred := [trait for trait in shared if trait.kind == preferred_kind]:
            return preferred
    return shared


def _worker_traits(event: Event) -> Traits:
    if event.by in {"", op.ANONYMOUS}:
        return ()
    host = host_of(event.by)
    release = release_of(event.by)
    traits = [Trait("worker", "", event.by), Trait("host", "", host), Trait("release", "", release)]
    return [trait for trait in traits if trait.text]

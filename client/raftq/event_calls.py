"""The methods of :class:`raftq.AsyncClient` that watch tasks: one task, events, statistics and diagnoses."""

from collections.abc import Iterable

from raftq.calls import Calls
from raftq.old_names import renamed
from raftq.requests import as_list, consistency
from raftq.tasks import Task
from raftq.wire import documents
from raftq.wire.diagnosis import (
    Failure,
    FailureReply,
    FailureRequest,
    FailuresReply,
    FailuresRequest,
    Need,
    NeedsReply,
    NeedsRequest,
    Reason,
    ReasonRequest,
    Worker,
    WorkersReply,
    WorkersRequest,
)
from raftq.wire.durations import Duration, duration_ms
from raftq.wire.events import (
    DurationsReply,
    DurationsRequest,
    EventsReply,
    EventsRequest,
    HistoryReply,
    HistoryRequest,
    Kind,
    QueueDurations,
    SeriesReply,
    SeriesRequest,
)


class EventCalls:
    """A mixin of ``AsyncClient``. ``task`` is here because, like ``events``, it can wait for a change."""

    _calls: Calls  # set by ``AsyncClient``

    @renamed(wait_ms="wait")
    async def task(
        self,
        id: str,  # noqa: A002 - the field's name
        *,
        newer_than: int = -1,
        while_in: str = "",
        wait: Duration = 0,
        stale: bool = False,
    ) -> Task:
        """Return one task.

        With ``wait``, wait until the task has a version above ``newer_than``, and is not in the
        queue ``while_in``. If that does not happen in time, return the task as it is. With ``stale``, the node does
        not ask the leader.

        Raises:
            NotFound: there is no task with this id, or it was deleted while you waited.
        """
        request = documents.TaskRequest(
            id=id, newer_than=newer_than, while_in=while_in, consistency=consistency(stale)
        )
        return await self._calls.wait(
            "task",
            request,
            Task,
            duration_ms(wait),
            lambda task: task.version > newer_than and task.queue != while_in,
        )

    @renamed(wait_ms="wait")
    async def events(
        self,
        *,
        after: str = "",
        prefix: str | Iterable[str] = (),
        id: str | Iterable[str] = (),  # noqa: A002 - the field's name
        kind: Kind | Iterable[Kind] = (),
        limit: int = 1_000,
        wait: Duration = 0,
    ) -> EventsReply:
        """Return what happened to tasks and settings after a cursor, oldest first.

        Without ``after``, you get only events that happen from now on. ``after="0"`` starts with the oldest event that
        the node still has. If there is no event, wait up to ``wait`` for one. To continue without missing an event,
        pass the ``cursor`` of the answer as ``after``.

        Raises:
            EventsGone: the node no longer has the events after this cursor.
        """
        request = EventsRequest(
            after=after,
            prefix=as_list(prefix),
            id=as_list(id),
            kind=as_list(kind),
            limit=limit,
        )

        def advance_and_check(reply: EventsReply) -> bool:
            request.after = reply.cursor  # the next poll continues from here
            return bool(reply.events)

        return await self._calls.wait(
            "events", request, EventsReply, duration_ms(wait), advance_and_check
        )

    async def history(self, id: str) -> HistoryReply:  # noqa: A002 - the field's name
        """Return the recent events of a task, even if it was deleted."""
        return await self._calls.reply("history", HistoryRequest(id=id), HistoryReply)

    async def reason(self, id: str) -> Reason:  # noqa: A002 - the field's name
        """Return the reason why no worker is running a task.

        Raises:
            NotFound: there is no task with this id.
        """
        return await self._calls.reply("reason", ReasonRequest(id=id), Reason)

    async def series(self, queue: str = "") -> SeriesReply:
        """Return how much work was done in the last hour, in one queue or in all."""
        return await self._calls.reply("series", SeriesRequest(queue=queue), SeriesReply)

    async def durations(
        self, prefix: str | Iterable[str] = (), exact: str | Iterable[str] = ()
    ) -> list[QueueDurations]:
        """Return how long the tasks of each queue waited and ran in the last hour."""
        request = DurationsRequest(prefix=as_list(prefix), exact=as_list(exact))
        return (await self._calls.reply("durations", request, DurationsReply)).queues

    async def failures(
        self, prefix: str | Iterable[str] = (), limit: int = 100, *, retried: bool = False
    ) -> list[Failure]:
        """Count failed tasks by their error. With ``retried``, count the tasks that wait for a retry instead."""
        request = FailuresRequest(prefix=as_list(prefix), limit=limit, retried=retried)
        return (await self._calls.reply("failures", request, FailuresReply)).failures

    async def failure(self, queue: str, error: str = "", *, retried: bool = False) -> FailureReply:
        """Return what the tasks with one error have in common, and what changed just before the first one failed.

        ``error`` is a substring of the error; the default is the most frequent error of the queue. With ``retried``,
        the answer is about tasks that wait for a retry.

        Raises:
            NotFound: no task of the queue has failed with this error.
        """
        request = FailureRequest(queue=queue, error=error, retried=retried)
        return await self._calls.reply("failure", request, FailureReply)

    async def workers(self) -> list[Worker]:
        """List the active workers, and those that have stopped within the last day."""
        return (await self._calls.reply("workers", WorkersRequest(), WorkersReply)).workers

    async def needs(self) -> list[Need]:
        """List the problems that need an operator's attention now, the worst first."""
        return (await self._calls.reply("needs", NeedsRequest(), NeedsReply)).needs

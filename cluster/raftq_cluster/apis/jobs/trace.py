"""List everything that has one header, by merging the tasks in the queues with the records in the job history.

The queues are read first, so that a job that ends meanwhile is found in the history. A job can be in both, and has a
record for each time that it has ended. So the first find counts: its task, or else its newest record.

Only other verbs read the data. They find its shards, and check the client's permissions.
"""

import asyncio
from time import monotonic
from typing import Any, Final

from msgspec import UNSET, json

from raftq.safe_text.printable import shortened, truncated
from raftq.wire import documents as wire
from raftq.wire.history import Gap, Record, SearchRequest
from raftq.wire.names import work_queue_of
from raftq.wire.trace import TracedJob, TraceReply, TraceRequest
from raftq_cluster.apis.jobs.listing import queues_under
from raftq_cluster.apis.kinds import Call, Result
from raftq_cluster.backends.api import FIRST_PAGE
from raftq_cluster.core.events import first_line
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.protocol.jobs import ENDED_STATES

_PAGE_ITEMS: Final = 100
_MAX_VALUE_BYTES: Final = 20_000  # of a longer value, a listing has the start
_ARGUMENTS_CHARS: Final = 60


async def trace(call: Call, client: ServiceApi, document: TraceRequest) -> Result:
    """Return the jobs that have a header."""
    return await _Search(call, client, document).run()


def _value_start(found: wire.Task | Record) -> str:
    if isinstance(found, wire.Task) and found.value_start:
        return f"{found.value_start}…"
    text = bytes(found.value or b"")
    if text and isinstance(found, Record) and "value" in found.truncated:
        return json.decode(text, type=str)
    return truncated(text, _MAX_VALUE_BYTES)


class _Search:
    def __init__(self, call: Call, client: ServiceApi, request: TraceRequest) -> None:
        self._call = call
        self._client = client
        self._request = request
        # By the time of creation and the id, because a later task can have the same id.
        self._jobs: dict[tuple[int, str], TracedJob] = {}
        self._gaps: list[Gap] = []

    async def run(self) -> Result:
        request = self._request
        start_s, wait_s = monotonic(), request.wait_ms / 1_000
        index, queues = await queues_under(self._call, self._client, request.path, with_plain=True)
        names = [queue.name for queue in queues if queue.role != "schedules"]
        has_all_tasks = await self._read_tasks(names, start_s + wait_s / 2)
        has_all_records = await self._read_records(start_s + wait_s)
        found = [*self._jobs.values()]
        is_complete = has_all_tasks and has_all_records and len(found) <= request.limit
        jobs = sorted(found[: request.limit], key=lambda job: (job.created, job.id))
        return index, TraceReply(jobs=jobs, gaps=self._gaps, more=UNSET if is_complete else True)

    async def _read_tasks(self, queues: list[str], deadline_s: float) -> bool:
        """Add the matching tasks of these queues. Return whether the search has reached their end."""
        for queue in queues:
            request = wire.TasksRequest(
                queue=queue,
                header=self._request.header,
                max_value_bytes=_MAX_VALUE_BYTES,
                limit=_PAGE_ITEMS,
                cursor=FIRST_PAGE,
            )
            while request.cursor:
                if self._must_stop(deadline_s):
                    return False
                page = await self._ask("tasks", request)
                for task in page.tasks:
                    if task.state not in ENDED_STATES or task.modified >= self._request.since:
                        self._add(task, work_queue_of(task.queue, task.origin), task.err)
                request.cursor = page.next or ""
        return True

    async def _read_records(self, deadline_s: float) -> bool:
        """Add the matching records, newest first. Return whether the search has reached their end."""
        wanted = self._request
        request = SearchRequest(
            header=wanted.header, path=wanted.path, since=wanted.since, limit=_PAGE_ITEMS
        )
        while not self._must_stop(deadline_s):
            page = await self._ask("search_history", request)
            for record in page.records:
                self._add(record, work_queue_of(record.queue), record.error)
            self._gaps += [gap for gap in page.gaps if gap not in self._gaps]
            if not page.next:
                return True
            request.cursor = page.next
        return False

    def _add(self, found: wire.Task | Record, queue: str, error: str) -> None:
        assert found.state  # every read returns it
        job = TracedJob(
            id=found.id,
            queue=queue,
            state=found.state,
            created=found.created,
            key=found.key or "",
            arguments=shortened(_value_start(found), _ARGUMENTS_CHARS),
            parent=found.parent or "",
            error="" if found.state == "finished" else first_line(error),
        )
        self._jobs.setdefault((job.created, job.id), job)

    def _must_stop(self, deadline_s: float) -> bool:
        return len(self._jobs) > self._request.limit or monotonic() >= deadline_s

    async def _ask(self, verb: str, document: wire.Document) -> Any:
        await asyncio.sleep(0)  # a read from memory would not let other requests run
        return (await self._call(self._client, verb, document))[1]

"""Documents to list everything that has one header, live or ended."""

from typing import Annotated, Final

from msgspec import UNSET, Meta

from raftq.wire.documents import (
    MAX_LISTED_ITEMS,
    Document,
    HeaderFilter,
    JobState,
    ListReply,
    QueuePath,
    Reply,
    Selector,
    TimeMs,
)
from raftq.wire.history import Gap
from raftq.wire.open_sets import Open

DEFAULT_TRACED_JOBS: Final = 1_000
DEFAULT_TRACE_WAIT_MS: Final = 20_000


class TraceRequest(Document, kw_only=True):
    """List the jobs, workflows, messages and plain tasks that have a header, in the queues and in the job history.

    ``header`` is ``NAME=VALUE``, as in a list of jobs. ``path`` selects the queues at or below it; the default is all
    that you may read. ``since`` leaves out the jobs that ended before it.

    No index serves this request. The node searches for up to ``wait_ms``, of which the queues get at most half.
    """

    header: HeaderFilter
    path: Selector[QueuePath] = UNSET
    since: TimeMs = 0
    limit: Annotated[int, Meta(ge=1, le=MAX_LISTED_ITEMS)] = DEFAULT_TRACED_JOBS
    wait_ms: Annotated[int, Meta(ge=1, le=300_000)] = DEFAULT_TRACE_WAIT_MS


class TracedJob(Reply, kw_only=True):
    """A job in its latest state. ``queue`` is the queue of its function, even after the job has ended.

    ``error`` is the first line of its last error, unless it has finished. ``parent`` is the id of the workflow that has
    started it as a child. ``arguments`` has the first 60 characters of its value, if that is JSON.
    """

    id: str
    queue: str
    state: Open[JobState]
    created: int
    key: str = ""
    arguments: str = ""
    parent: str = ""
    error: str = ""


class TraceReply(ListReply, kw_only=True):
    """Each job once, the oldest first. ``gaps`` are the periods from which the history may lack ended jobs.

    ``more`` is true if the search has stopped at its ``limit``, or after ``wait_ms``.
    """

    jobs: list[TracedJob]
    gaps: list[Gap]

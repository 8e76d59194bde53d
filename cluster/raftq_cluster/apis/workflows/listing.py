"""List the workflows of one shard: those in the store, and those that only the job history still has.

The *store* is the backend's current state. It has the workflows that still exist as tasks.

Both sources are sorted by a workflow's *position*, the pair ``(created, id)``, which never changes. A cursor is such a
position, so it works on every node and shard.

The store is read before the history, so a workflow that is deleted from the store in between is still found. If both
sources have a workflow, the store's version is used, because the workflow may have been requeued since the history
recorded it.
"""

from collections.abc import Sequence
from itertools import starmap
from sys import maxsize
from typing import Final, TypeAlias

from msgspec import UNSET, json

from raftq.wire.jobs import is_under, may_be_function
from raftq.wire.sizes import LISTED_BYTES
from raftq.wire.workflows import ANY_SIGNAL, WorkflowReport, WorkflowsReply, WorkflowsRequest
from raftq_cluster.apis.workflows.rules import (
    archived_document,
    waits_of,
    workflow_document,
)
from raftq_cluster.core import permissions, queries
from raftq_cluster.core.handlers.guards.authorization import forbidden
from raftq_cluster.core.handlers.queries.workflow_list import listed_bytes
from raftq_cluster.core.outcomes import StatusRow, TaskRow
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.checks import paths
from raftq_cluster.service.protocol.jobs import ENDED_STATES
from raftq_cluster.service.protocol.long_replies import compute
from raftq_cluster.service.protocol.responses import task_document, value_start
from raftq_cluster.service.refusals import refusal_of

Position: TypeAlias = tuple[int, str]

_FIRST: Final[Position] = (maxsize, "")
_END: Final[Position] = (0, "")


def _position_of(workflow: WorkflowReport | TaskRow) -> Position:
    return workflow.created, workflow.id


def _parse(cursor: str) -> Position:
    created, _, id_ = cursor.partition(":")
    return int(created), id_


def _reply(workflows: list[WorkflowReport], last: Position | None) -> WorkflowsReply:
    return WorkflowsReply(workflows=workflows, next=f"{last[0]}:{last[1]}" if last else UNSET)


def merge(request: WorkflowsRequest, pages: Sequence[WorkflowsReply]) -> WorkflowsReply:
    """Merge pages of workflows from several sources (shards, or the store and the history), newest first.

    Each source has returned workflows only back to its ``next`` cursor. So the merged page stops at the newest of these
    cursors. Beyond that point, some source's workflows could be missing.
    """
    last = max([_parse(page.next) for page in pages if page.next], default=None)
    found = [
        workflow
        for page in pages
        for workflow in page.workflows
        if _position_of(workflow) >= (last or _END)
    ]
    # A workflow can appear in several pages, and the dict below keeps its last occurrence. So sort the best copy last:
    # prefer the store to the history, and then the most recently modified copy.
    found.sort(key=lambda workflow: (not workflow.archived, workflow.modified))
    unique = sorted({_position_of(workflow): workflow for workflow in found}.items(), reverse=True)
    if len(unique) > request.limit:
        last = unique[request.limit - 1][0]
    reply = _reply([workflow for _, workflow in unique[: request.limit]], last)
    reply.gaps = [gap for page in pages for gap in page.gaps]
    return reply


async def page(client: ServiceApi, request: WorkflowsRequest) -> tuple[int, WorkflowsReply]:
    """Return the log index and one page of the matching workflows.

    Raises:
        Refusal: the client may not read the requested function (``forbidden``), or a read has failed.
    """
    function = request.workflow or ""
    path = paths.name_of(request.path)
    if function and not await client.allows(permissions.READ, function):
        raise refusal_of(forbidden(permissions.READ, function))
    # Read with unrestricted permissions, and check the client's permission per function. A client that may read a
    # function may list all its workflows, including those in its dead-letter and done queues.
    node = client.with_permissions(permissions.READ, permissions.EVERYWHERE)
    answer = await node.read(queries.WorkflowFunctions())
    index = answer.index
    names = [function] if function else answer.value
    names = [name for name in names if not request.path or is_under(name, request.path)]
    if not function:
        names = [name for name in names if await client.allows(permissions.READ, name)]
    before = _parse(request.cursor) if request.cursor else _FIRST
    stored = await _stored(node, request, names, before)
    if request.signal or request.state not in (UNSET, *ENDED_STATES):
        return index, stored
    since = _parse(stored.next)[0] if stored.next else 0
    history = (node if function else await _reader_of(client, path)).history()
    records, last, gaps = await history.workflows(request, since, before)
    if ids := tuple(record.id for record in records):
        query = queries.Tasks("", "", ids, len(ids), omit_values=True)
        in_store = set(map(_position_of, (await node.read(query, stale=True)).value))
        records = [record for record in records if (record.created, record.id) not in in_store]
    size_bytes = sum(len(record.value or b"") + len(record.result or b"") for record in records)
    documents = map(archived_document, records)
    archived = _reply(await compute(client, size_bytes, lambda: list(documents)), last)
    archived.gaps = gaps
    return index, merge(request, [stored, archived])


async def _reader_of(client: ServiceApi, path: str) -> ServiceApi:
    """Return a service that has the client's permissions to read the job history of ``path``.

    An external policy agent can grant permissions to a client, but history queries do not consult that agent. So this
    function consults it, by calling ``client.allows``, and gives the granted permissions to the returned service.
    This happens only if ``path`` can name a function and the client may read it. Otherwise ``client`` is returned.
    """
    if not (may_be_function(path) and await client.allows(permissions.READ, path)):
        return client
    below = f"{path}/*"
    patterns = [path, below] if await client.allows(permissions.READ, below) else [path]
    return client.with_permissions(permissions.READ, *patterns)


async def _stored(
    node: ServiceApi,
    request: WorkflowsRequest,
    functions: Sequence[str],
    before: Position,
) -> WorkflowsReply:
    """Return a page of the workflows that still exist as tasks. The job history is not read."""
    signal = request.signal or ""
    query = queries.Workflows(
        tuple(functions),
        before,
        request.limit + 1,  # one extra row shows whether there is a next page
        request.state or "",
        request.group or "",
        request.key_prefix,
        b"" if not signal else b"{" if signal == ANY_SIGNAL else json.encode(signal),
        top_level=request.top_level,
        max_value_bytes=LISTED_BYTES,
        exact_key=request.exact_key or "",
    )
    rows = (await node.read(query, stale=True)).value
    size_bytes = sum(listed_bytes(query, *row) for row in rows)
    is_cut = size_bytes >= query.max_bytes
    last = (
        _position_of(rows[: request.limit][-1][0]) if is_cut or len(rows) > request.limit else None
    )
    now_ms = (await node.read(queries.Time(), stale=True)).value

    def document_of(row: TaskRow, status: StatusRow) -> WorkflowReport:
        small = row.without_large_values(LISTED_BYTES)
        task = task_document(small, with_value=True, now_ms=now_ms)
        workflow = workflow_document(task, waits_of(status), now_ms)
        if small.value_bytes < row.value_bytes:
            workflow.value_size = row.value_bytes
            workflow.value_start = value_start(row)
        return workflow

    documents = starmap(document_of, rows[: request.limit])
    found = await compute(node, size_bytes, lambda: list(documents))
    return _reply([workflow for workflow in found if not signal or _awaits(workflow, signal)], last)


def _awaits(workflow: WorkflowReport, signal: str) -> bool:
    names = workflow.waits.signals if workflow.waits else []
    return bool(names) if signal == ANY_SIGNAL else signal in names

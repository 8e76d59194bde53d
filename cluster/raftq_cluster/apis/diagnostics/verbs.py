"""The verbs of ``client.diagnostics``, and ``workflows``, whose replies they explain."""

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from msgspec import convert
from msgspec.structs import replace

from raftq.wire import diagnosis, events
from raftq.wire.events import SeriesReply
from raftq.wire.workflows import WorkflowsRequest
from raftq_cluster.apis import shard_rules as rules
from raftq_cluster.apis.diagnostics.bottlenecks import NO_TASKS, find_bottlenecks
from raftq_cluster.apis.diagnostics.failure_causes import explain, failure_documents
from raftq_cluster.apis.diagnostics.problems import find_problems, urgency
from raftq_cluster.apis.diagnostics.waiting_reasons import reason_of
from raftq_cluster.apis.diagnostics.workflow_reports import explain_cancellations, explain_children
from raftq_cluster.apis.kinds import AsyncVerb, Call, Result, Verb
from raftq_cluster.apis.reading import cut, one_task, only_row
from raftq_cluster.apis.shard_rules import Forward
from raftq_cluster.apis.workflows import actions as workflow_actions
from raftq_cluster.apis.workflows import listing as workflow_listing
from raftq_cluster.core import queries
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.checks import paths
from raftq_cluster.service.checks.names import check_id, check_queue
from raftq_cluster.service.events.view import parse_cursor


async def _workflows(call: Call, service: ServiceApi, document: WorkflowsRequest) -> Result:
    index, reply = await workflow_actions.read(call, service, document)
    await explain_cancellations(call, service, reply)
    await explain_children(call, service, reply)
    return index, reply


async def _reason(service: ServiceApi, document: diagnosis.ReasonRequest) -> Result:
    check_id(document.id)
    query = one_task(document.id, omit_values=True)
    answer = await service.read(query, stale=document.consistency == "stale")
    now_ms = (await service.read(queries.Time(), stale=True)).value
    return answer.index, await reason_of(service, only_row(answer, document.id), now_ms)


async def _events(service: ServiceApi, document: events.EventsRequest) -> Result:
    reply = await service.events().read(document)
    index, _number = parse_cursor(reply.cursor)
    return index, reply


async def _task_events(service: ServiceApi, document: events.TaskEventsRequest) -> Result:
    check_id(document.id)
    view = service.events()
    return view.index, await view.task_events(document.id)


async def _series(service: ServiceApi, document: events.SeriesRequest) -> Result:
    view = service.events()
    return view.index, view.statistics().series(document.queue or "")


async def _durations(service: ServiceApi, document: events.DurationsRequest) -> Result:
    view = service.events()
    return view.index, view.statistics().durations(document)


async def _failures(service: ServiceApi, document: diagnosis.FailuresRequest) -> Result:
    patterns = tuple(paths.patterns_of(document.path))
    group = document.group or ""
    query = queries.Failures(patterns, document.limit + 1, retried=document.retried, group=group)
    answer = await service.read(query, stale=document.consistency == "stale")
    rows, more = cut(answer.value, document.limit)
    items = failure_documents(service, rows, retried=document.retried)
    return answer.index, diagnosis.FailuresReply(failures=items, more=more)


async def _failure(service: ServiceApi, document: diagnosis.FailureRequest) -> Result:
    return await explain(service, document)


async def _problems(service: ServiceApi, document: diagnosis.ProblemsRequest) -> Result:
    index, problems = await find_problems(service, document.queue or ())
    return index, diagnosis.ProblemsReply(problems=problems)


async def _bottlenecks(service: ServiceApi, document: diagnosis.BottlenecksRequest) -> Result:
    for name in document.exact or ():
        check_queue(name)
    rows, more = cut(await find_bottlenecks(service, document), document.limit)
    return service.cluster().index, diagnosis.BottlenecksReply(bottlenecks=list(rows), more=more)


async def _workers(service: ServiceApi, _document: diagnosis.WorkersRequest) -> Result:
    items = [
        convert({"node": node, **worker._asdict()}, diagnosis.Worker)
        for node, worker in service.workers()
    ]
    return service.cluster().index, diagnosis.WorkersReply(workers=items)


_SERIES: Final = ("inserted", "claimed", "done", "retried", "failed")


_merge_durations: Final = rules.joined("queues", rules.by_name)


_merge_failures: Final = rules.joined("failures", lambda failure: -failure.tasks)


_merge_problems: Final = rules.joined("problems", urgency)


_merge_workers: Final = rules.joined("workers", lambda worker: -worker.last_seen_at)


def _merge_series(_request: Any, replies: Sequence[SeriesReply]) -> SeriesReply:
    """Merge the shards' time series of event counts, by adding up the counts for each time step."""
    lists = {name: [getattr(reply, name) for reply in replies] for name in _SERIES}
    return replace(
        replies[0], **{name: list(map(sum, zip(*lists[name], strict=True))) for name in _SERIES}
    )


def _merge_bottlenecks(
    request: diagnosis.BottlenecksRequest, replies: Sequence[diagnosis.BottlenecksReply]
) -> Any:
    """Keep one answer for each name. A shard that does not own a name answers as for an unused queue."""
    rows = [row for reply in replies for row in reply.bottlenecks]
    rows.sort(
        key=lambda row: (
            row.name,
            row.shared,
            row.uses,
            row.text != NO_TASKS,
            row.started_per_s or 0,
        )
    )
    return rules.cut(
        replies, "bottlenecks", list({row.name: row for row in rows}.values()), request.limit
    )


def diagnostic_verbs(call: Call) -> tuple[Verb, ...]:
    """Return the rows of the table of verbs."""
    return (
        AsyncVerb("events", _events, Forward(follows_log=True)),
        AsyncVerb("task_events", _task_events, Forward(by_id="id")),
        AsyncVerb("reason", _reason, Forward(by_id="id")),
        AsyncVerb(
            "failures", _failures, Forward(by_path="path", merge=_merge_failures, lists_data=True)
        ),
        AsyncVerb("failure", _failure, Forward(by_queue="queue")),
        AsyncVerb("problems", _problems, Forward(merge=_merge_problems, may_be_partial=True)),
        AsyncVerb("bottlenecks", _bottlenecks, Forward(merge=_merge_bottlenecks)),
        AsyncVerb("workers", _workers, Forward(merge=_merge_workers)),
        AsyncVerb("series", _series, Forward(by_queue="queue", merge=_merge_series)),
        AsyncVerb("durations", _durations, Forward(merge=_merge_durations)),
        AsyncVerb(
            "workflows",
            partial(_workflows, call),
            Forward(
                local_with=("id", "key"),
                by_queue="workflow",
                by_path="path",
                merge=workflow_listing.merge,
                lists_data=True,
                reads_history=True,
            ),
        ),
    )

"""Run the verbs of ``raftq.wire.verbs``, for HTTP and the text protocol. ``kinds`` says what a verb is.

Each subject's module has its rows of the table, and its ``run`` and merge functions, which are named after their verbs.
Most ``build`` and ``render`` functions are in ``service/protocol``.
"""

from functools import partial
from typing import Any, Final

from raftq.wire import documents as wire
from raftq_cluster.apis import cluster, docs, groups, history, queue, renewals, subscriptions
from raftq_cluster.apis.diagnostics.verbs import diagnostic_verbs
from raftq_cluster.apis.jobs.verbs import job_verbs
from raftq_cluster.apis.kinds import (
    AsyncVerb,
    CompoundVerb,
    OperationVerb,
    Result,
    StagedVerb,
    Verb,
)
from raftq_cluster.apis.schedules import schedule_verbs
from raftq_cluster.apis.topics import topic_verbs
from raftq_cluster.apis.workflows.verbs import workflow_verbs
from raftq_cluster.core import queries
from raftq_cluster.core.operations import Claim
from raftq_cluster.service import audit
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.checks.names import check_group
from raftq_cluster.service.checks.times import check_times
from raftq_cluster.service.protocol import requests, responses
from raftq_cluster.service.protocol.large_values import build, has_large_values, render


async def serve(
    service: ServiceApi, verb: Verb, document: Any, *, is_large: bool = False
) -> Result:
    """Execute a client's request as :func:`call` does, and log its audit line if it has one."""
    if not audit.applies_to(verb.name, document):
        return await call(service, verb, document, is_large=is_large)
    with audit.Line(service, verb.name, document) as line:
        _, line.reply = result = await call(service, verb, document, is_large=is_large)
    return result


async def call(service: ServiceApi, verb: Verb, document: Any, *, is_large: bool = False) -> Result:
    """Execute a verb of any kind, and return the log index and the reply. Pass ``is_large`` for a large request.

    Raises:
        Refusal: the request was refused or has failed, or its outcome is unknown.
    """
    if isinstance(verb, CompoundVerb):
        index, outcomes = await service.run(
            await build(service, verb.build, document, is_large=is_large)
        )
        return index, await render(service, outcomes, partial(verb.render, index, outcomes))
    if isinstance(verb, OperationVerb) and verb.run_and_wait and verb.wait_ms(document):
        return await verb.run_and_wait(service, document)
    if isinstance(verb, AsyncVerb) or not verb.is_operation(document):
        if isinstance(verb, StagedVerb):
            return await verb.run_steps(service, document)
        if not verb.wait_ms(document):
            return await _query(service, verb, document)
        async with service.while_authorized():
            return await _query(service, verb, document)
    operation = await build(service, verb.build, document, is_large=is_large)
    wait_ms = verb.wait_ms(document)
    if wait_ms and isinstance(operation, Claim):
        index, outcome = await service.wait_claim(operation, wait_ms)
    else:
        index, (outcome,) = await service.run([operation])
    return index, await render(service, [outcome], partial(verb.render, index, outcome))


async def _query(service: ServiceApi, verb: Verb, document: Any) -> Result:
    # This call checks the client's token, and also refreshes the client's permissions. The permissions must be current,
    # because they are sent along if the request goes to another shard.
    service.check_token()
    check_group(getattr(document, "group", "") or "")
    check_times(service, document)
    if service.shards is not None:
        return await service.shards.ask(service, verb, document)
    run = verb.run if isinstance(verb, AsyncVerb) else _dry_run
    return await run(service, document)


async def _call_by_name(service: ServiceApi, name: str, document: wire.Document) -> Result:
    return await call(service, VERBS[name], document)


async def _dry_run(service: ServiceApi, document: wire.ModifyRequest) -> Result:
    # Take turns with other slow requests, because building a large modification blocks the event loop.
    await service.wait_for_slot()
    is_large = has_large_values(document)
    modify = await build(service, requests.modify_of, document, is_large=is_large)
    answer = await service.read(queries.DryRun(modify))
    return answer.index, responses.render_modify(answer.index, answer.value)


_ALL: Final[tuple[Verb, ...]] = (
    *queue.VERBS,
    renewals.renew_verb(_call_by_name),
    *docs.VERBS,
    *groups.VERBS,
    *history.VERBS,
    *cluster.VERBS,
    *subscriptions.VERBS,
    *job_verbs(_call_by_name),
    *workflow_verbs(_call_by_name),
    *schedule_verbs(_call_by_name),
    *topic_verbs(_call_by_name),
    *diagnostic_verbs(_call_by_name),
)
VERBS: Final[dict[str, Verb]] = {verb.name: verb for verb in _ALL}

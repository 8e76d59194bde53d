"""Extend workflow reports with the reasons why a child is not running, or why a cancellation has not finished.

A workflow's journal and status lack that information. So this module sends a ``reason`` request to the shard of each
task, because only that shard knows the pauses and the workers of the task's queue.

The children are read with the client's own permissions, because a reason can name workers and quote an error.
"""

from typing import Final

from raftq.wire.diagnosis import Reason, ReasonRequest
from raftq.wire.workflows import WorkflowReport, WorkflowsReply
from raftq_cluster.apis.diagnostics.waiting_reasons import MAX_AWAITED, Explainer
from raftq_cluster.apis.kinds import Call
from raftq_cluster.apis.workflows.status import CANCELLING, with_child
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.queries import Time
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.refusals import Refusal

# A listing of workflows examines at most this many children per workflow. Do not exceed ``MAX_QUICK_READ_IDS``, or the
# query that reads the children is throttled as a slow query.
LISTED_CHILDREN: Final = 16
WORKFLOWS_PER_SLOT: Final = 20


async def explain_cancellations(call: Call, service: ServiceApi, reply: WorkflowsReply) -> None:
    """For each workflow that is being cancelled, explain in its status why no worker has claimed it yet."""
    ready = [
        workflow
        for workflow in reply.workflows
        if workflow.state == "waiting" and workflow.status.startswith(CANCELLING)
    ]
    for count, workflow in enumerate(ready, 1):
        reason = await _ask(call, service, workflow.id)
        if reason.text.startswith(CANCELLING):
            workflow.status = reason.text
        if count % WORKFLOWS_PER_SLOT == 0:
            await service.wait_for_slot()


async def _ask(call: Call, service: ServiceApi, id_: str) -> Reason:
    request = ReasonRequest(id=id_, consistency="stale")
    try:
        reason: Reason = (await call(service, "reason", request))[1]
    except Refusal:  # do not fail the whole report if, for example, the task was just deleted
        return Reason(code="busy", text="its state is unknown")
    return reason


async def explain_children(call: Call, service: ServiceApi, reply: WorkflowsReply) -> None:
    """Find out why the children that each workflow awaits are not running.

    The reasons are added to the workflow's status and timeline in ``reply``.
    """
    waiting = [
        (workflow, workflow.waits.children)
        for workflow in reply.workflows
        if workflow.state in ("suspended", "retrying")
        and workflow.waits
        and workflow.waits.children
    ]
    if not (waiting or any(workflow.steps for workflow in reply.workflows)):
        return
    now_ms = (await service.read(Time(), stale=True)).value

    async def explain(child: TaskRow) -> Reason:
        reason = await _ask(call, service, child.id)
        if child.at <= now_ms:
            # Remove the note that this child is being cancelled, because ``Explainer`` caches the reason and reuses it
            # for other ready children.
            reason.text = reason.text.removeprefix(CANCELLING)
        return reason

    explainer = Explainer(service, now_ms, explain)
    for count, (workflow, ids) in enumerate(waiting, 1):
        sample = ids[: MAX_AWAITED if workflow.steps else LISTED_CHILDREN]
        if found := await explainer.awaited_child(workflow.id, sample):
            child, reason = found
            workflow.status = with_child(workflow.status, child, reason.text)
        if count % WORKFLOWS_PER_SLOT == 0:
            await service.wait_for_slot()
    for workflow in reply.workflows:
        await _explain_timeline(explainer, workflow)


async def _explain_timeline(explainer: Explainer, workflow: WorkflowReport) -> None:
    steps = {step.child: step for step in workflow.steps if step.child_state not in ("", "running")}
    for child in await explainer.children(workflow.id, list(steps)):
        reason = await explainer.reason_of(child)
        steps[child.id].reason = reason.text
        steps[child.id].due = reason.until

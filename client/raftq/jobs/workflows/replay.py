"""Check before a deploy whether new code can continue an existing job.

The job runs locally, as if its worker were stopping: finished steps return their stored results, and no new step
starts.
"""

import asyncio
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from raftq.jobs import job_state
from raftq.jobs.dependencies import is_job
from raftq.jobs.handler import handler_of
from raftq.jobs.serialization.arguments import decode_custom
from raftq.jobs.workflows.steps import ReplayContext
from raftq.model.tasks import Task
from raftq.worker.error_text import headline
from raftq.worker.exceptions import IncompatibleCode, Snooze

if TYPE_CHECKING:
    from raftq.jobs.functions import JobFunction


def replay_mismatch(function: "JobFunction[..., Any]", task: Task) -> str:
    """Return why this function cannot continue a job, or "" if it can. Runs the code between the finished steps."""
    try:
        if job_state.STEPS in job_state.header_of(task):
            _replay(function, task)
        else:  # without steps, only the arguments have to fit
            function.arguments.decode(task.value, _decode_hook)
    except IncompatibleCode as error:
        return str(error)
    except Snooze:  # the job has reached a new step or a wait; IncompatibleCode is a Snooze, too
        return ""
    except Exception as error:  # noqa: BLE001 - the user's function may raise anything
        return headline(error)
    return ""


def _replay(function: "JobFunction[..., Any]", task: Task) -> None:
    context = ReplayContext(replace(task, claims=task.claims + 1))  # as if it were claimed again
    run: Any = handler_of(function, middlewares=())
    outcome = run(context.task, context)
    if asyncio.iscoroutine(outcome):
        asyncio.run(outcome)


def _decode_hook(type_: Any, value: Any) -> Any:
    """Decode an argument, except a job: that would need its result from the cluster."""
    return value if is_job(type_) else decode_custom(type_, value)

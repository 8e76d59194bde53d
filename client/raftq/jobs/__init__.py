"""Jobs: function calls that a worker runs in the background. A job is a task in the queue of its function.

See ``docs/jobs.md``.
"""

from raftq.jobs.batch import PartialEnqueueError
from raftq.jobs.current import CurrentJob, current_job, current_jobs
from raftq.jobs.functions import JobFunction
from raftq.jobs.handles import Job, Status
from raftq.jobs.limits.limit import Budget, Limit
from raftq.jobs.topics.topic import Topic
from raftq.jobs.waiting import as_completed
from raftq.wire.schedules import Schedule

__all__ = [
    "Budget",
    "CurrentJob",
    "Job",
    "JobFunction",
    "Limit",
    "PartialEnqueueError",
    "Schedule",
    "Status",
    "Topic",
    "as_completed",
    "current_job",
    "current_jobs",
]

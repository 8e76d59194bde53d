"""Workers: claim tasks, renew their leases, run a handler on each, and commit the result atomically."""

from raftq.worker.calls.handlers import Context
from raftq.worker.exceptions import FatalWorkerError, Reject, RetryError, Snooze, StopWorker
from raftq.worker.execution import WorkTimeoutError
from raftq.worker.logs.attempt_logs import JobLogHandler
from raftq.worker.stats import WorkerStats
from raftq.worker.worker import Worker

__all__ = [
    "Context",
    "FatalWorkerError",
    "JobLogHandler",
    "Reject",
    "RetryError",
    "Snooze",
    "StopWorker",
    "WorkTimeoutError",
    "Worker",
    "WorkerStats",
]

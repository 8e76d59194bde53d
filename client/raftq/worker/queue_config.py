"""A worker's configuration for one queue: the arguments of ``Worker._handle``, or else the worker's defaults."""

from collections.abc import Callable
from dataclasses import dataclass

from raftq.model.tasks import Task
from raftq.worker.completions import Replacement
from raftq.worker.handlers import HandlerFunction
from raftq.worker.retry_policy import RetryPolicy


@dataclass(frozen=True, kw_only=True, slots=True)
class QueueConfig:
    """The handler, retry policy and timeout for the tasks of a queue. ``timeout_s`` None means no limit."""

    handler: HandlerFunction
    policy: RetryPolicy
    timeout_s: float | None
    replacement: Callable[[Task], Replacement | None] | None = None
    """Gets a running task that another client may have changed, and returns what that client asks for, if anything.

    The queues of jobs have this function. In a queue without it, any such change means that the task is lost.
    """

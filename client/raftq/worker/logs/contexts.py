"""Run each task in its own ``contextvars.Context``, so that its trace and Sentry data do not leak into other tasks."""

import asyncio
import sys
from collections.abc import Callable
from contextvars import Context, ContextVar, copy_context
from typing import Any, Final, ParamSpec, TypeVar

from raftq.model.tasks import Task
from raftq.worker.logs.attempt_logs import AttemptLog, attempt_log

P = ParamSpec("P")
R = TypeVar("R")

running_task: Final = ContextVar[Task | None]("raftq_running_task", default=None)
"""The task to which the current context belongs, as it was claimed."""
worker_loop: Final = ContextVar[asyncio.AbstractEventLoop]("raftq_worker_loop")
"""In a handler: the event loop of its worker."""


class TaskContexts:
    """Creates the contexts of tasks, as copies of the context in which the worker started."""

    def __init__(self) -> None:
        self._base = copy_context()
        self._base.run(worker_loop.set, asyncio.get_running_loop())

    def new(self, task: Task, log: AttemptLog) -> Context:
        """Return a new context for one task."""
        context = self._base.copy()
        context.run(running_task.set, task)
        context.run(attempt_log.set, log)
        return with_own_sentry_scopes(context)


def with_own_sentry_scopes(context: Context) -> Context:
    """Fork Sentry's scopes in a copied context, and return that context.

    Sentry's scopes are mutable objects, which the copy would otherwise share with the original context.
    """
    sentry = sys.modules.get("sentry_sdk")
    if sentry is not None and sentry.is_initialized():
        context.run(_fork_scopes, sentry)
    return context


def _fork_scopes(sentry: Any) -> None:
    scope = sentry.Scope.get_isolation_scope().fork()
    scope.clear_breadcrumbs()
    sentry.Scope.set_isolation_scope(scope)
    sentry.Scope.set_current_scope(sentry.Scope.get_current_scope().fork())


def run_in_copy(
    context: Context, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs
) -> R:
    """Call a function in a copy of ``context``, because a context cannot be entered twice at the same time.

    A handler's thread may still be running in the original.
    """
    return context.copy().run(function, *args, **kwargs)

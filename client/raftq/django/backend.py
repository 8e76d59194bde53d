"""The class ``RaftqBackend``, which runs each Django task as a raftq job.

In this module, a *task* is usually Django's: a function with ``@task``. Each of Django's queues gets one job function,
which looks up a task and calls it. So the queue's limits and priorities hold across ``def`` and ``async def`` tasks.
``send_mail.enqueue("ada")`` becomes a job with the arguments ``TaskReference(path="shop.send_mail", …), ["ada"], {}``.

Any client that may insert can write such a job. So a name in it imports only a module of an installed app. Other tasks,
and all exception classes, are looked up in the modules that are loaded.

Django's ``TaskResult`` is not stored. It is built from the job whenever Django needs one.

The tasks framework is part of Django 6. For earlier versions, the package ``django-tasks`` has the same classes.
"""

import json
import re
import sys
from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from importlib import import_module
from inspect import iscoroutinefunction
from typing import Any, Final, TypeAlias
from weakref import WeakValueDictionary

from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async
from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import close_old_connections, connections, transaction

from raftq.app import App
from raftq.django import enqueuing
from raftq.errors import JobNotFound, NotFound
from raftq.jobs import JobFunction, current_job
from raftq.jobs.definition import (
    JobDefinition,
    RunningJob,
    active_run,
    app_state,
    current_batch,
    inline_runner,
    is_in_memory,
    spec_of,
)
from raftq.jobs.functions import enqueue_prepared, prepare
from raftq.jobs.handler import around_async, is_async_middleware
from raftq.jobs.handles import ref_of
from raftq.jobs.serialization.json_types import decode_custom
from raftq.model.tasks import Task as StoredJob
from raftq.model.values import dict_without_equal_keys
from raftq.wire.job_header import decode_header
from raftq.wire.jobs import FUNCTION_HEADER
from raftq.worker.exceptions import Reject
from raftq.worker.loop_calls import run_in_worker_loop
from raftq.worker.outcomes.completions import Kind
from raftq.worker.outcomes.error_text import format_error

try:
    from django.tasks import task_backends
    from django.tasks.backends.base import BaseTaskBackend
    from django.tasks.base import Task, TaskContext, TaskError, TaskResult, TaskResultStatus
    from django.tasks.exceptions import TaskResultDoesNotExist
    from django.tasks.signals import task_enqueued, task_finished, task_started
    from django.utils.json import normalize_json
except ImportError:
    from django_tasks import task_backends
    from django_tasks.backends.base import BaseTaskBackend
    from django_tasks.base import Task, TaskContext, TaskError, TaskResult, TaskResultStatus
    from django_tasks.exceptions import TaskResultDoesNotExist
    from django_tasks.signals import task_enqueued, task_finished, task_started
    from django_tasks.utils import normalize_json

__all__ = ["RaftqBackend", "task_backends"]  # task_backends is that of django.tasks or django_tasks

# The field of the job's header (:mod:`raftq.jobs.job_state`) that lists the start time and the worker of each run.
RUNS: Final = "runs"
# Only this many runs are recorded, because a task that keeps raising Snooze can run any number of times.
MAX_RUNS: Final = 100
# Only the end of a worker's name is recorded, which identifies the process. Each run adds one name to the job, and a
# full node lets a value grow by only 400 bytes in one write.
MAX_WORKER_CHARS: Final = 40
# Finds the class in an error that format_error has written: "CLASS: MESSAGE", an empty line, and the traceback.
_EXCEPTION_NAME: Final = re.compile(
    r"([\w.]+)(?::.*)?\n\n.*Traceback \(most recent call last\)", re.DOTALL
)
# Django's status for each state of a job. All other states are READY.
_STATUSES: Final = {
    "running": TaskResultStatus.RUNNING,
    "finished": TaskResultStatus.SUCCESSFUL,
    "failed": TaskResultStatus.FAILED,
    "cancelled": TaskResultStatus.FAILED,
}
_ON_ARRIVAL: Final = datetime.fromtimestamp(0, UTC)  # a node replaces this time with its own
_CANCELLED: Final = "the task was cancelled"
_FINAL_STATUSES: Final = {TaskResultStatus.SUCCESSFUL, TaskResultStatus.FAILED}

_apps: Final[dict[str, App]] = {}
"""One app for each configuration, so that the backends that Django creates per thread share a connection."""


@dataclass(frozen=True, kw_only=True)
class TaskReference:
    """The reference to a Django task, and its options, as they are stored in a job.

    Raises:
        TypeError: this code has no such task. The worker then releases the job, as for any argument that it cannot
            decode, because another worker may run code that has the task.
    """

    path: str
    enqueued_at: datetime
    priority: int = 0
    queue_name: str = "default"
    run_after: datetime | None = None

    def __post_init__(self) -> None:
        """Check that the task exists."""
        self.load()

    def load(self) -> Task:
        """Return the task. It must be in a module that is loaded, or belongs to an installed app."""
        task, module = _find_loaded(self.path), self.path.rpartition(".")[0]
        if task is None and _is_of_installed_app(module):
            try:
                import_module(module)
            except (Exception, SystemExit) as error:
                raise TypeError(f"this code has no task {self.path}: {error!r}") from error
            task = _find_loaded(self.path)
        if task is None:
            raise TypeError(
                f"this code has no task {self.path}: define it in a package of INSTALLED_APPS,"
                " or import its module in AppConfig.ready()"
            )
        if not issubclass(type(task), Task):  # isinstance would evaluate a lazy object
            raise TypeError(f"{self.path} is not a task: write @task before its function")
        return task


class _TaskError(TaskError):
    """An error whose class is not imported, because its name comes from the job."""

    @property
    def exception_class(self) -> type[BaseException]:
        found = _find_loaded(self.exception_class_path)
        if isinstance(found, type) and issubclass(found, BaseException):
            return found
        raise ImportError(f"{self.exception_class_path} is not a loaded exception class")


def _is_of_installed_app(module: str) -> bool:
    """Return whether a module is in a package of ``INSTALLED_APPS``, and is not a program such as ``__main__``."""
    is_library = not any(name.startswith("__") for name in module.split("."))
    return is_library and apps.apps_ready and apps.get_containing_app_config(module) is not None


def _find_loaded(path: str) -> Any:
    """Return the object at a dotted path, or None. No code runs, not even a module's ``__getattr__``."""
    module, _, name = path.rpartition(".")
    return getattr(sys.modules.get(module), "__dict__", {}).get(name)


_Arguments: TypeAlias = tuple[TaskReference, list[Any], dict[str, Any]]
"""The arguments of a job: the reference to the task, and the task's own ``args`` and ``kwargs``."""
_Run: TypeAlias = tuple[int, str]
"""An item of the header field ``RUNS``: the start time in ms since the epoch, and the worker."""


class RaftqBackend(BaseTaskBackend):
    """Runs the tasks of a Django project on raftq.

    ``OPTIONS`` can have ``url``, ``path`` and ``logs``, as for :class:`raftq.App`, and the options
    of ``@app.job``, such as ``attempts`` (default 1). If ``database`` is the alias of the
    PostgreSQL database in which raftq stores its tasks, tasks are enqueued in that database's
    transactions. With ``bind_queues``, a task runs only in the queue and on the backend that its
    ``@task`` names. If ``enqueue_on_commit`` is false, tasks do not wait for other transactions.
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        if not self.queues:
            raise ImproperlyConfigured(
                f"TASKS[{alias!r}]: list the queues in QUEUES, because workers claim only from those"
            )
        key = repr((alias, params))
        # With setdefault, two threads get the same app. The app calls ``_run`` of the first backend, in
        # any thread, so that method must use no state that belongs to a thread.
        self.app = _apps.get(key) or _apps.setdefault(key, self._new_app())
        self._uncommitted = WeakValueDictionary[str, enqueuing.Uncommitted]()  # by id

    def _new_app(self) -> App:
        options = {"attempts": 1, "keep": "1d"} | self.options
        for own in ("database", "bind_queues", "enqueue_on_commit"):  # the rest goes to app.job
            options.pop(own, None)
        path = options.pop("path", f"/django/{self.alias}")
        app = App(path, options.pop("url", None), logs=options.pop("logs", None))
        for name in sorted(self.queues):
            app.job(name=name, **options)(self._run)
        return app

    def enqueue(self, task: Task, args: Sequence[Any], kwargs: dict[str, Any]) -> TaskResult:
        """Enqueue a task. When the call returns, a majority of the nodes has it on disk.

        In ``atomic()``, the task is enqueued at the commit, which raises any RaftqError, and not after a rollback.
        ``task_enqueued`` is sent before this call returns, and before a worker starts the task.

        Raises:
            InvalidTask: the backend does not run such a task.
            TypeError: the arguments cannot be encoded as JSON.
            ValueError: the arguments contain NaN, infinity, bytes that are not UTF-8, or keys such as 1 and "1".
            RaftqError: the task is not enqueued, or the outcome is unknown.
        """
        database = self.options.get("database")
        waiting = enqueuing.open_transactions()
        if not self.options.get("enqueue_on_commit", True):
            waiting &= {database}
        runner = inline_runner(self.app)
        if is_in_memory(self.app):  # it does not use the database
            if database in waiting:
                waiting = set() if runner else {database}
            database = None
        if database and not waiting and connections[database].get_autocommit():
            with transaction.atomic(database):  # so that the signal precedes the task's start
                return self.enqueue(task, args, kwargs)
        function, job_args = self._prepare(task, args, kwargs)
        job, insert = prepare(function, job_args, {})
        insert.headers = {**(insert.headers or {}), FUNCTION_HEADER: task.module_path}
        result = self._build_result(ref_of(job).id, job_args)
        store = partial(enqueue_prepared, job)
        announce = partial(task_enqueued.send_robust, type(self), task_result=result)
        if is_heard := enqueuing.has_receivers(task_enqueued):
            announce = partial(enqueuing.in_savepoints, announce)
        if waiting:
            on_commit: Callable[[], object] = partial(store, insert)
            if database in waiting:  # the task is a part of that transaction
                store(insert)
                waiting, on_commit = {database}, lambda: None
            self._uncommitted[result.id] = enqueuing.Uncommitted(copy(result), waiting, on_commit)
            announce()
        elif is_heard and not database and current_batch.get() is None:
            enqueuing.store_and_announce(self.app.client, insert, store, announce)
            if runner:
                runner.run_ready()
        else:
            store(insert)
            announce()
        return result

    def _prepare(
        self, task: Task, args: Sequence[Any], kwargs: dict[str, Any]
    ) -> tuple[JobFunction[..., Any], _Arguments]:
        """Return the job function that runs a task, and the arguments for it."""
        self.validate_task(task)
        function = self.app.functions[self._queue_of(task)]
        reference = TaskReference(
            path=task.module_path,
            enqueued_at=self._now(),
            priority=int(task.priority),  # Django allows 5.0
            queue_name=task.queue_name,
            run_after=task.run_after,
        )
        if why := self._binding_error(reference, function.queue):
            raise ImproperlyConfigured(why)
        job_args = reference, _as_json([*args]), _as_json(kwargs)
        # ``run_after`` is only a lower bound, so a past one must not count against ``expires``.
        is_past = task.run_after and task.run_after.timestamp() < reference.enqueued_at.timestamp()
        at = None if is_past else task.run_after
        if database := self.options.get("database"):
            connections[database].ensure_connection()
            function = function.options(connection=connections[database].connection)
            at = at or _ON_ARRIVAL  # nor must the time in the transaction and the inbox
        return function.options(at=at, priority=reference.priority), job_args

    def _queue_of(self, task: Task) -> str:
        name = task.queue_name
        return f"{self.app.path}/{name}"

    def _binding_error(self, reference: TaskReference, queue: str) -> str:
        """Return why ``bind_queues`` forbids a task in a raftq queue; "" if it does not."""
        if not self.options.get("bind_queues"):
            return ""
        declared = reference.load()
        if (declared.backend, self._queue_of(declared)) == (self.alias, queue):
            return ""
        return (
            f"with bind_queues, {reference.path} runs only in the queue {declared.queue_name}"
            f" of the backend {declared.backend}"
        )

    def get_result(self, result_id: str) -> TaskResult:
        """Return the state of a task, by the id that ``enqueue`` returned.

        A task that has finished in a full store has its result, but empty ``args`` and ``kwargs``.

        Raises:
            TaskResultDoesNotExist: there is no such task, or its result is no longer kept.
            TypeError: this code does not have the task.
        """
        if (uncommitted := self._uncommitted.get(result_id)) and uncommitted.is_waiting():
            return copy(uncommitted.result)
        try:
            function = self.app.find(result_id).function
            stored_job = self.app.client.task(result_id)
        except (JobNotFound, NotFound) as error:
            raise TaskResultDoesNotExist(result_id) from error
        state = stored_job.state
        status = _STATUSES.get(state, TaskResultStatus.READY)
        error_text = _CANCELLED if state == "cancelled" else stored_job.err
        runs = list(decode_header(stored_job.job_header).runs)
        if state == "running" and not runs:  # the worker has not written the run yet
            runs = [(stored_job.modified, stored_job.claimant)]
        return self._build_result(
            stored_job.id,
            self._arguments_of(stored_job, function),
            runs=runs,
            returned=stored_job.result.get("value"),
            status=status,
            finished_at=_to_datetime(stored_job.modified) if status in _FINAL_STATUSES else None,
            errors=[_parse_error(error_text)] if error_text else [],
        )

    def _arguments_of(self, stored_job: StoredJob, function: JobDefinition) -> _Arguments:
        if stored_job.pruned:
            reference = TaskReference(
                path=stored_job.headers.get(FUNCTION_HEADER, ""),
                enqueued_at=_to_datetime(stored_job.created),
                priority=stored_job.priority,
                queue_name=function.queue.removeprefix(f"{self.app.path}/"),
            )
            return reference, [], {}
        positional, _keyword_only = spec_of(function).arguments.decode(
            stored_job.value, decode_custom, decode_header(stored_job.job_header)
        )
        reference, args, kwargs = positional  # the parameters of ``_run``
        return reference, args, kwargs

    def _run(self, task: TaskReference, args: list[Any], kwargs: dict[str, Any]) -> Any:
        """Run a task. This is the job's function, so the names of its parameters are stored in each job."""
        if iscoroutinefunction(task.load().func):
            if inline_runner(self.app) is None:
                return run_in_worker_loop(self._arun_with_own_connections((task, args, kwargs)))
            # Django then sends the task's ORM calls to this thread, which holds the transaction of the ``TestCase``.
            return async_to_sync(self._arun)((task, args, kwargs))
        result = self._start_run((task, args, kwargs))
        try:
            return self._succeed(result, result.task.func(*_positional_args(result), **kwargs))
        finally:
            close_old_connections()

    async def _arun_with_own_connections(self, job_args: _Arguments) -> Any:
        """Give a task its own thread for ORM calls, as Django does for an ASGI request.

        Connections belong to a thread.
        """
        async with ThreadSensitiveContext():
            try:
                return await self._arun(job_args)
            finally:
                await sync_to_async(connections.close_all)()

    async def _arun(self, job_args: _Arguments) -> Any:
        """Run an ``async def`` task. The job's function is a ``def``, so only ``def`` middlewares have begun."""
        middlewares = [*filter(is_async_middleware, app_state(self.app).middlewares)]
        async with around_async(current_job(), middlewares):
            result = await sync_to_async(self._start_run)(job_args)
            returned = await result.task.func(*_positional_args(result), **result.kwargs)
            return self._succeed(result, returned)

    def _start_run(self, job_args: _Arguments) -> TaskResult:
        """Record this run in the job's header, and send ``task_started``."""
        close_old_connections()  # Django does the same around each request
        current = current_job()
        if why := self._binding_error(job_args[0], current.task.queue):
            raise Reject(why)
        worker = current.task.claimant[-MAX_WORKER_CHARS:]
        runs = [
            *decode_header(current.task.job_header).runs,
            (self.app.client.clock.time_ms(), worker),
        ]
        if len(runs) > MAX_RUNS:
            del runs[1]  # the first run stays, because it gives ``started_at``
        _running_job().store(RUNS, runs)
        result = self._build_result(
            current.id, job_args, runs=runs, status=TaskResultStatus.RUNNING
        )
        _running_job().after_commit(partial(self._send_finished, result, None))
        task_started.send_robust(type(self), task_result=result)
        return result

    def _succeed(self, result: TaskResult, value: Any) -> Any:
        """Return the encoded value that a task has returned, and keep it for ``task_finished``."""
        returned = _encode_result(value)
        _running_job().after_commit(partial(self._send_finished, result, returned))
        return returned

    def _send_finished(
        self, result: TaskResult, returned: Any, kind: Kind, error: BaseException | None
    ) -> None:
        """Send ``task_finished`` for an outcome that is stored, unless the task will run again."""
        if kind in ("retried", "released"):
            return
        status, errors = TaskResultStatus.SUCCESSFUL, []
        if kind != "done":
            text = _CANCELLED if error is None else format_error(error)
            status, errors = TaskResultStatus.FAILED, [_parse_error(text)]
        finished = replace(result, status=status, finished_at=self._now(), errors=errors)
        object.__setattr__(finished, "_return_value", None if errors else returned)
        send = partial(task_finished.send_robust, type(self), task_result=finished)
        if errors and error is not None:
            try:
                raise error  # noqa: TRY301 - Django's receiver logs the traceback in ``sys.exc_info()``
            except BaseException:  # noqa: BLE001 - the task may have raised any exception
                send()
        else:
            send()
        close_old_connections()

    def _build_result(
        self,
        id_: str,
        job_args: _Arguments,
        *,
        status: TaskResultStatus = TaskResultStatus.READY,
        runs: Sequence[_Run] = (),
        returned: Any = None,
        finished_at: datetime | None = None,
        errors: Sequence[TaskError] = (),
    ) -> TaskResult:
        """Build Django's ``TaskResult``, which describes a task in any state."""
        reference, args, kwargs = job_args
        task = reference.load().using(
            priority=reference.priority,
            queue_name=reference.queue_name,
            run_after=reference.run_after,
            backend=self.alias,
        )
        times = [_to_datetime(started_ms) for started_ms, _ in runs]
        result = TaskResult(
            task=task,
            id=id_,
            args=args,
            kwargs=kwargs,
            backend=self.alias,
            enqueued_at=reference.enqueued_at,
            started_at=times[0] if times else None,
            last_attempted_at=times[-1] if times else None,
            worker_ids=[worker for _, worker in runs],
            status=status,
            finished_at=finished_at,
            errors=list(errors),
        )
        object.__setattr__(result, "_return_value", returned)  # the constructor does not take it
        return result

    def _now(self) -> datetime:
        return _to_datetime(self.app.client.clock.time_ms())


def _running_job() -> RunningJob:
    run = active_run.get()
    assert run is not None
    return run.state()


def _as_json(value: Any) -> Any:
    """Round-trip a value through JSON, so that tests see it as a worker would: dict keys become strings, for example.

    Raises:
        TypeError: the value cannot be encoded as JSON.
        ValueError: the value contains NaN, infinity, or bytes that are not UTF-8.
    """
    text = json.dumps(normalize_json(value), allow_nan=False)
    return json.loads(text, object_pairs_hook=dict_without_equal_keys)


def _encode_result(value: Any) -> Any:
    """Convert a task's result to JSON types. If that fails, reject the job, because a retry would fail again."""
    try:
        return _as_json(value)
    except Exception as error:
        error.add_note("The task has run, but its result cannot be encoded as JSON.")
        raise Reject(format_error(error)) from error


def _positional_args(result: TaskResult) -> list[Any]:
    context = [TaskContext(task_result=result)] if result.task.takes_context else []
    return [*context, *result.args]


def _to_datetime(time_ms: int) -> datetime:
    return datetime.fromtimestamp(time_ms / 1_000, UTC if settings.USE_TZ else None)


def _parse_error(text: str) -> TaskError:
    """Parse a job's error text into a ``TaskError``. Without a traceback in it, the class is ``JobFailed``."""
    match = _EXCEPTION_NAME.match(text)
    name = match[1] if match else "raftq.errors.JobFailed"
    return _TaskError(
        exception_class_path=name if "." in name else f"builtins.{name}", traceback=f"{text}\n"
    )

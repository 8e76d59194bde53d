"""Suggest raftq's equivalent when code uses an option or attribute from Celery, RQ, Dramatiq or a similar library."""

import inspect
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import wraps
from typing import TYPE_CHECKING, Any, ClassVar, Final, ParamSpec, TypeAlias, TypeVar

P = ParamSpec("P")
R = TypeVar("R")

Equivalents: TypeAlias = Mapping[str, str]
"""Maps names from other libraries to raftq's equivalent."""


def _split_keys(equivalents: Mapping[str, str]) -> Equivalents:
    """Expand a table in which a key can list several names, separated by spaces."""
    return {name: equivalent for names, equivalent in equivalents.items() for name in names.split()}


JOB_OPTION_EQUIVALENTS: Final = _split_keys(
    {
        "retries max_retries max_attempts max_tries retry": "attempts=, which counts the first run too",
        "default_retry_delay retry_delay retry_backoff min_backoff": "backoff=",
        "autoretry_for retry_exceptions": "retry_on=",
        "retry_when": "retry_if=",
        "time_limit soft_time_limit task_timeout job_timeout": "timeout=",
        "ignore_result store_result store_results result_ttl result_expires keep_result": "keep=",
        "queue queue_name": "name=: the queue of a job is PATH/NAME",
        "actor_name": "name=",
        "throws": "raise raftq.Reject(…) in the function",
        "on_failure on_success": "@app.middleware",
        "notify_shutdown": "raftq.current_job().is_worker_stopping in the function",
        "cron crontab run_every interval": "schedule=",
        "jitter start_date end_date max_instances": "schedule=raftq.Schedule(…)",
        "concurrency max_concurrency concurrency_limit": "max_running=",
        "ttl max_age misfire_grace_time": "expires=",
        "rate_limit": "rate=",
        "bind": "raftq.current_job() in the function",
        "acks_late reject_on_worker_lost": "nothing: a job is always acknowledged after it has finished",
        "priority": "FUNCTION.options(priority=…).enqueue(…)",
        "unique lock": "FUNCTION.options(key=…).enqueue(…)",
    }
)
"""Maps other libraries' job options to raftq's equivalents. Used when ``@app.job`` gets an unknown option."""
CALL_OPTION_EQUIVALENTS: Final = _split_keys(
    {
        "countdown defer_by run_in": "delay=",
        "eta run_at schedule_at scheduled_at defer_until": "at=",
        "task_id job_id unique_key idempotency_key queueing_lock": "key=",
        "depends_on": "after=, or the jobs as arguments",
        "link on_success": "current_job().then(…) in the function",
        "link_error on_failure": "@app.middleware",
        "queue queue_name": "a function of its own for these jobs, and raftq work --only",
        "result_ttl result_expires": "keep=",
        "ttl max_age": "expires=",
        "retry retries max_retries attempts": "@app.job(attempts=…)",
        "timeout time_limit job_timeout": "@app.job(timeout=…)",
    }
)
"""Maps other libraries' enqueue options to raftq's equivalents. Used when ``options()`` gets an unknown option."""
CALL_OPTION_NAMES: Final = (
    "key",
    "replace",
    "after_any_end",
    "delay",
    "max_delay",
    "at",
    "after",
    "priority",
    "group",
    "keep",
    "expires",
    "history",
    "headers",
    "connection",
)
"""The keywords of ``JobFunction.options``. They are repeated here, because importing that class would be circular."""
FUNCTION_EQUIVALENTS: Final = _split_keys(
    {
        "delay send kiq perform_async perform_later defer defer_async": "enqueue(…), or await aenqueue(…)",
        "apply_async send_with_options kicker perform_in perform_at enqueue_in enqueue_at configure": (
            "options(delay= or at=, key=…).enqueue(…)"
        ),
        "s si signature subtask message": "enqueue(…), and give the job as an argument to the one that needs it",
        "map starmap chunks": "enqueue(…) in a block with app.batch():",
        "request": "raftq.current_job() in the function",
        "retry": "raise raftq.RetryError(…) in the function",
        "update_state": "raftq.current_job() in the function",
        "AsyncResult": "job(id=…), or job(KEY)",
        "signal query update": "flow.receive(raftq.Signal(…)) in a workflow, and job(KEY).send(…) or .update(…)",
        "signal_with_start update_with_start": "options(key=…).with_start(…) of a workflow, then send or update",
    }
)
"""Maps attribute names from other libraries to what to use instead on a ``JobFunction``."""
HANDLE_EQUIVALENTS: Final = _split_keys(
    {
        "get get_result wait wait_result join return_value latest_result": "result(timeout=…)",
        "meta info": "status().progress",
        "state get_status ready successful is_finished is_failed is_ready": "status().state",
        "traceback exc_info": "status().error",
        "revoke abort delete terminate": "cancel()",
        "retry": "requeue()",
        "signal send_signal raise_event resume": "send(NAME, VALUE), on the handle of a workflow",
        "query get_event": "status().progress, or update(SIGNAL) on the handle of a workflow",
        "execute_update start_update get_update_handle": "update(SIGNAL, VALUE, id=…), on the handle of a workflow",
        "describe fetch_history": "status(), or read() on the handle of a workflow",
    }
)
"""Maps attribute names from other libraries to what to use instead on a ``Job``."""
APP_EQUIVALENTS: Final = _split_keys(
    {
        "task actor shared_task": "job",
        "send_task enqueue": "FUNCTION.enqueue(…); without its code, declare a stub with @app.job(external=True)",
        "periodic_task add_periodic_task scheduled_job": "@app.job(schedule=…)",
        "autodiscover_tasks worker_main start": "the command raftq work MODULE, which finds the jobs of a package",
        "AsyncResult fetch_job get_result": "find(ID)",
        "conf config_from_object": "the options of @app.job; RAFTQ_URL names the nodes",
    }
)
"""Maps attribute names from other libraries to what to use instead on an ``App``."""
CURRENT_JOB_EQUIVALENTS: Final = _split_keys(
    {
        "request": "the job itself: id, attempt",
        "retry": "raise raftq.RetryError(…)",
        "retries": "attempt",
        "meta update_state save_meta": "progress",
        "is_aborted revoked": "is_cancelled",
        "step run run_step execute_activity call_activity checkpoint": "@app.workflow, and flow.step(function, …)",
        "map start_child_workflow call_sub_orchestrator": "@app.workflow, and flow.child(FUNCTION, …)",
        "recv wait_for wait_for_event wait_for_external_event wait_for_signal": "@app.workflow, and flow.receive(NAME)",
        "sleep create_timer wait_for_timer": "@app.workflow, and flow.sleep(…)",
    }
)
"""Maps attribute names from other libraries to what to use instead on ``current_job()``."""


class MigrationHints:
    """A mixin that names raftq's equivalent in the error when code uses an attribute name from another library.

    Type checkers do not know these attributes and report them as errors.
    """

    _kind: ClassVar[str]  # what the error message calls the object
    _equivalents: ClassVar[Equivalents]

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            equivalent = self._equivalents.get(name)
            hint = f": in raftq it is {equivalent}" if equivalent else ""
            raise AttributeError(f"{self._kind} has no {name}{hint}", name=name, obj=self)


def check_options(
    function_name: str, given: Iterable[str], known: Collection[str], equivalents: Equivalents
) -> None:
    """Raise TypeError if an option is unknown. The message suggests raftq's equivalent, or lists the valid options.

    Args:
        function_name: the name of the function in the error, such as ``@app.job``.
        given: the names of the options in the call.
        known: the names of the function's options.
        equivalents: maps other libraries' option names to raftq's.
    """
    for name in given:
        if name not in known:
            equivalent = equivalents.get(name)
            hint = (
                f"in raftq it is {equivalent}"
                if equivalent
                else f"expected one of: {', '.join(known)}"
            )
            raise TypeError(f"{function_name} has no option {name}: {hint}")


def reject_unknown_options(
    function_name: str, equivalents: Equivalents
) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Return a decorator that makes a function reject unknown keyword arguments with a helpful TypeError.

    Only the function's keyword-only parameters count as known. See :func:`check_options`.
    """

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        known_options = [
            name
            for name, parameter in inspect.signature(function).parameters.items()
            if parameter.kind is parameter.KEYWORD_ONLY
        ]

        @wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> R:
            check_options(function_name, kwargs, known_options, equivalents)
            return function(*args, **kwargs)

        return call

    return decorate


def hint_for_call(unknown: str) -> str:
    """Return a hint for an enqueue option that was passed as a function argument, or "" if it is not an option."""
    equivalent = (
        f"{unknown}=" if unknown in CALL_OPTION_NAMES else CALL_OPTION_EQUIVALENTS.get(unknown)
    )
    if equivalent is None:
        return ""
    # The equivalent is a keyword of ``options()`` if its text starts with such a keyword, as in "delay=".
    is_call_option = equivalent.partition("=")[0] in CALL_OPTION_NAMES
    if not is_call_option:
        return f"; in raftq it is {equivalent}"
    return f"; options go before the call, as options(…).enqueue(…): this one is {equivalent}"

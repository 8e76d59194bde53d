"""The options of ``@app.job``, ``app.limit`` and ``app.budget``, and their validation."""

import re
from collections.abc import Callable, Collection, Coroutine, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import tzinfo
from typing import Any, Final, Literal, Protocol, TypedDict, get_args

from raftq.jobs.limits.costs import CostFunction, is_unit
from raftq.jobs.limits.limit import Budget, Limit, LimitOptions, LimitSpec, limit_spec
from raftq.jobs.limits.outages import OUTCOMES, OutageDetector
from raftq.transport.backoff import Backoff
from raftq.wire.documents import MAX_BATCH_SIZE, MAX_BUDGETS, Order
from raftq.wire.durations import DAY_MS, Duration, duration_ms, duration_s
from raftq.wire.names import POOL_PATTERN, TOPICS, is_topic, prefix_of
from raftq.wire.queue_settings import INVALID_RATE_MESSAGE, MAX_HISTORY_MS, RATE_PATTERN
from raftq.wire.schedules import Schedule
from raftq.worker.calls.handlers import refuse_async
from raftq.worker.exceptions import Reject, RetryError, Snooze
from raftq.worker.execution import WorkTimeoutError
from raftq.worker.outcomes.retry_policy import MAX_ATTEMPTS, backoff_of, is_last_attempt

# ``RUN_OPTIONS`` apply only if a raftq worker runs the job. ``_LIMITS`` are stored as settings of the function's queue.
RUN_OPTIONS: Final = frozenset({"attempts", "backoff", "retry_on", "retry_if", "timeout", "pool"})
_LIMITS: Final = (
    "max_running",
    "max_running_per_group",
    "rate",
    "rate_per_group",
    "burst",
    "order",
    "batch_size",
    "batch_wait_ms",
    "batch_per_group",
    "uses",
)
# Job functions and workers belong to this pool unless they specify another.
DEFAULT_POOL: Final = "default"
PAUSE_FOR: Final = "5s"


class _CommonOptions(TypedDict, total=False):
    name: str
    attempts: int
    backoff: Duration | Sequence[Duration] | None
    retry_on: type[Exception] | tuple[type[Exception], ...]
    retry_if: Callable[[Exception], bool] | None
    expires: Duration | None
    timeout: Duration | None
    keep: Duration | None
    history: Duration | Literal[False] | None
    max_running: int | None
    max_running_per_group: int | None
    pool: str


class _ClaimOptions(TypedDict, total=False):
    rate: str | None
    rate_per_group: str | None
    burst: int | None
    order: Order | None
    uses: Limit | None
    cost: CostFunction | None


class _Topic(Protocol):
    queue: str

    def publish(self, /, *args: Any, **kwargs: Any) -> object: ...


class _TriggerOptions(TypedDict, total=False):
    on: _Topic | str | Sequence[_Topic | str] | None
    schedule: Duration | Schedule
    timezone: str | tzinfo


class WorkflowOptions(_CommonOptions, _TriggerOptions, total=False):
    """The options that ``@app.workflow`` shares with ``@app.job``. :meth:`raftq.App.job` describes them."""

    order: Literal["random", "fifo", "priority"] | None


class JobOptions(_CommonOptions, _TriggerOptions, _ClaimOptions, total=False):
    """The options of ``@app.job``."""

    external: bool


class BatchJobOptions(_CommonOptions, _ClaimOptions, total=False):
    """The options that ``@app.batch_job`` shares with ``@app.job``."""


@dataclass(frozen=True, kw_only=True, slots=True)
class JobConfig:
    """The options of ``@app.job``. None means that the option is not set."""

    attempts: int  # 0 means no limit
    backoff: Backoff | None
    retry_on: tuple[type[Exception], ...]
    retry_if: Callable[[Exception], bool] | None = None
    expires_ms: int | None
    timeout_s: float | None = None
    keep_ms: int | None
    history_ms: int | None  # 0 turns the history off
    max_running: int | None = None
    rate: str | None = None
    max_running_per_group: int | None = None
    rate_per_group: str | None = None
    burst: int | None = None
    order: Order | None = None
    limit: Limit | None = None  # the option ``uses``
    cost: CostFunction | None = None
    # The three ``batch_*`` fields are set only for a function with ``@app.batch_job``.
    batch_size: int | None = None
    batch_wait_ms: int | None = None
    batch_per_group: bool | None = None
    pool: str = DEFAULT_POOL
    schedule: Schedule | None
    topics: tuple[str, ...] = ()  # the names in the option ``on``, sorted
    is_external: bool = False  # workers do not run the job; a person or another program finishes it

    def __post_init__(self) -> None:
        """Check the types of ``attempts`` and ``retry_if``.

        A wrong type, such as a string from an environment variable, would otherwise crash the worker when a job fails.
        """
        if not isinstance(self.attempts, int):
            raise TypeError(f"attempts= must be an integer, 0 for no limit, not {self.attempts!r}")
        if self.retry_if is not None:
            if not callable(self.retry_if):
                raise TypeError(f"retry_if= is a function of the exception, not {self.retry_if!r}")
            refuse_async(self.retry_if, "retry_if=")

    @property
    def uses(self) -> str | None:
        """The name of the shared limit."""
        return None if self.limit is None else self.limit.path

    @property
    def units(self) -> Sequence[str] | None:
        """What the budgets of the limit count. None for a stub without a limit, because other code may declare one."""
        if self.limit is None:
            return None if self.is_external else ()
        return limit_spec(self.limit).units

    def limits(self) -> dict[str, Any]:
        """Return the limits, the order and the batch settings that are set, as queue settings."""
        return {name: value for name in _LIMITS if (value := getattr(self, name)) is not None}

    def is_retryable(self, error: BaseException | None) -> bool:
        """Return whether a job or step is retried after this error, if it has attempts left. Never raises."""
        # These errors are retried whatever ``retry_on`` says. A ``Snooze`` gets here only as a member of an exception
        # group.
        if isinstance(error, RetryError | WorkTimeoutError | Snooze):
            return True
        if type(error) is ExceptionGroup:
            return all(map(self.is_retryable, error.exceptions))
        if isinstance(error, Reject) or not isinstance(error, self.retry_on):
            return False
        try:
            answer: object = self.retry_if is None or self.retry_if(error)
            if not isinstance(answer, Coroutine):
                return bool(answer)
            answer.close()  # of an ``async def`` below a lambda or a decorator
            error.add_note("it is not retried, because retry_if= takes a def, not an async def")
        except Exception as broken:  # noqa: BLE001 - a bug in retry_if must not escape
            error.add_note(f"it is not retried, because retry_if has raised {broken!r}")
        return False

    def is_final(self, error: BaseException | None, attempt: int) -> bool:
        """Return whether this error makes a job fail permanently. ``attempt`` is the number of earlier failures."""
        return is_last_attempt(self.attempts, attempt + 1, error) or not self.is_retryable(error)


def refuse_options(names: Iterable[str], target: str, advice: str) -> None:
    """Reject the options in ``names``, because they would have no effect on ``target``.

    Raise TypeError unless ``names`` is empty. The message omits an option's unit: ``keep_ms`` is shown as ``keep=``.
    """
    if name := max(names, default=""):
        raise TypeError(f"{re.sub('_m?s$', '', name)}= has no effect on {target}: {advice}")


def check_pool(owner: str, pool: object) -> None:
    """Raise ValueError unless ``pool`` is a valid name of a worker pool."""
    if not (isinstance(pool, str) and re.fullmatch(POOL_PATTERN, pool)):
        raise ValueError(
            f'{owner}: pool= is a name of up to 64 letters, digits and "_.-", such as "gpu"'
        )


def config_of(queue: str, options: JobOptions) -> JobConfig:
    """Convert the options of ``@app.job`` to a ``JobConfig``. ``queue`` is the job function's queue.

    Raise ValueError or TypeError if an option is invalid.
    """
    backoff = options.get("backoff")
    expires = options.get("expires")
    timeout = options.get("timeout")
    keep = options.get("keep")
    config = JobConfig(
        attempts=options.get("attempts", MAX_ATTEMPTS),
        backoff=None if backoff is None else backoff_of(backoff),
        retry_on=exceptions_of(options.get("retry_on", Exception)),
        retry_if=options.get("retry_if"),
        expires_ms=None if expires is None else duration_ms(expires),
        timeout_s=None if timeout is None else duration_s(timeout) or None,  # 0: no limit
        keep_ms=None if keep is None else duration_ms(keep),
        history_ms=_history_ms_of(options.get("history")),
        max_running=options.get("max_running"),
        rate=options.get("rate"),
        max_running_per_group=options.get("max_running_per_group"),
        rate_per_group=options.get("rate_per_group"),
        burst=options.get("burst"),
        order=options.get("order"),
        limit=_limit_in(queue, options.get("uses")),
        cost=options.get("cost"),
        pool=options.get("pool", DEFAULT_POOL),
        schedule=_schedule_of(options.get("schedule", ""), options.get("timezone", "UTC")),
        topics=_topic_names(queue, options.get("on")),
        is_external=options.get("external", False),
    )
    _check_limits(queue, config)
    _check_cost(queue, config)
    check_pool(queue, config.pool)
    if config.is_external:
        refuse_options(
            options.keys() & RUN_OPTIONS,
            "an external job",
            "leave it to the program that runs the job",
        )
    if "schedule" not in options:
        refuse_options(options.keys() & {"timezone"}, queue, "it has no schedule=")
    return config


def batch_config_of(
    queue: str, options: JobOptions, size: int, wait: Duration, *, per_group: bool
) -> JobConfig:
    """Like :func:`config_of`, for a batch job."""
    refuse_options(
        options.keys() & {"schedule", "timezone"}, "a batch job", "a schedule has no item"
    )
    refuse_options(options.keys() & {"on"}, "a batch job", "subscribe a job that enqueues the item")
    refuse_options(options.keys() & {"external"}, "a batch job", "write @app.job(external=True)")
    config = config_of(queue, options)
    if config.limit is not None and limit_spec(config.limit).outages.pause_on:
        advice = 'use a limit without it, and raise raftq.Snooze(…, scope="limit") in an outage'
        refuse_options(["pause_on"], "a batch job", advice)
    if type(size) is not int or not 1 <= size <= MAX_BATCH_SIZE:
        raise ValueError(f"{queue}: size= is an integer from 1 to {MAX_BATCH_SIZE:,}")
    if duration_ms(wait) > MAX_HISTORY_MS:
        raise ValueError(f"{queue}: wait= can be at most {MAX_HISTORY_MS // DAY_MS} days")
    if config.attempts == 1:
        raise ValueError(
            f"{queue}: with attempts=1, one bad item would dead-letter its whole batch: allow at least 2"
        )
    for name in ("max_running_per_group", "rate_per_group", "order"):
        value = getattr(config, name)
        if value and (name != "order" or value == "strict") and not per_group:
            raise ValueError(f"{queue}: {name}={value!r} needs per_group=True")
    return replace(
        config, batch_size=size, batch_wait_ms=duration_ms(wait), batch_per_group=bool(per_group)
    )


def limit_of(path: str, options: LimitOptions) -> Limit:
    """Convert the options of ``app.limit`` to a ``Limit``. Raise ValueError or TypeError if an option is invalid."""
    bounds: Any = {name: value for name, value in options.items() if name in _LIMITS}
    settings = {"shared": True} | config_of(path, bounds).limits()
    pause_on = exceptions_of(options.get("pause_on", ()), "pause_on")
    pause_s = duration_s(options.get("pause_for", PAUSE_FOR))
    if not pause_on:
        refuse_options(options.keys() & {"pause_for"}, path, "it has no pause_on=")
    if any(issubclass(kind, OUTCOMES) for kind in pause_on):
        raise TypeError(
            f"{path}: pause_on= takes the errors of the call, such as its own timeout, and not those of raftq's workers"
        )
    if not 0 < pause_s * 1_000 <= DAY_MS:
        raise ValueError(f"{path}: pause_for= is longer than 0, and at most a day")
    if budgets := _budgets_in(path, options.get("budgets", ())):
        settings["budgets"] = [budget.path for budget in budgets]
    units = sorted({budget.unit for budget in budgets})
    outages = OutageDetector(pause_on, pause_s)
    return Limit(path, LimitSpec(settings=settings, outages=outages, budgets=budgets, units=units))


def budget_of(path: str, unit: str, rates: JobOptions) -> Budget:
    """Like :func:`limit_of`, for ``app.budget``."""
    if not is_unit(unit):
        raise ValueError(
            f'{path}: unit= is a name of up to 32 lowercase letters, digits and "_", such as "tokens"'
        )
    return Budget(path, unit, config_of(path, rates).limits())


def _budgets_in(path: str, given: object) -> list[Budget]:
    """Check the option ``budgets`` of a limit, and return it without duplicates."""
    if not (isinstance(given, list | tuple) and all(isinstance(each, Budget) for each in given)):
        raise TypeError(
            f"{path}: budgets= takes a list of what app.budget(…) returns, not {given!r}"
        )
    budgets = list(dict.fromkeys(given))
    if len(budgets) > MAX_BUDGETS:
        raise ValueError(f"{path}: a limit can have at most {MAX_BUDGETS} budgets")
    for budget in budgets:
        _check_prefix(path, budget.path, "budget")
    return budgets


def _limit_in(queue: str, uses: object) -> Limit | None:
    """Check the option ``uses`` of a queue's function."""
    if isinstance(uses, Budget):
        raise TypeError(
            f"{queue}: uses= takes a limit, so give {uses.path} to one: app.limit(…, budgets=[…])"
        )
    if not isinstance(uses, Limit | None):
        raise TypeError(f"{queue}: uses= takes one limit, as app.limit(…) returns it, not {uses!r}")
    if uses is not None:
        _check_prefix(queue, uses.path, "limit")
    return uses


def _check_prefix(user: str, path: str, kind: str) -> None:
    if prefix_of(path) != prefix_of(user):
        raise ValueError(
            f"{user} cannot use {path}, because their paths begin with different segments:"
            f" give both apps one prefix, or split the {kind}"
        )


def _check_cost(queue: str, config: JobConfig) -> None:
    if config.cost is None:
        return
    if config.topics or config.schedule:
        target = "the jobs of on= and schedule=, which a node enqueues"
        refuse_options(["cost"], target, "let this job enqueue the call")
    if config.units is not None and not config.units:
        refuse_options(["cost"], queue, "it needs uses= with a limit that has budgets=")


def _check_limits(queue: str, config: JobConfig) -> None:
    order = config.order
    if order is not None and order not in get_args(Order):
        raise ValueError(f"{queue}: order= is one of {', '.join(get_args(Order))}")
    for limit in (config.max_running, config.max_running_per_group, config.burst):
        if limit is not None and not (isinstance(limit, int) and limit >= 1):
            raise ValueError(
                f"{queue}: max_running=, max_running_per_group= and burst= must be integers of 1 or more"
            )
    if config.burst and not (config.rate or config.rate_per_group):
        refuse_options(["burst"], queue, "it has no rate= or rate_per_group=")
    for rate in (config.rate, config.rate_per_group):
        if rate is not None and not re.match(RATE_PATTERN, str(rate)):
            raise ValueError(f"{queue}: {INVALID_RATE_MESSAGE}")


def _history_ms_of(history: Duration | Literal[False] | None) -> int | None:
    """Return the option ``history`` in milliseconds; 0 for False. Raise ValueError if it is invalid."""
    if history is None:
        return None
    ms = 0 if history is False else duration_ms(history)
    if ms > MAX_HISTORY_MS:
        raise ValueError(f"history= can be at most {MAX_HISTORY_MS // DAY_MS} days")
    return ms


def exceptions_of(given: object, option: str = "retry_on") -> tuple[type[Exception], ...]:
    """Return an option that is one exception class or several as a tuple."""
    kinds = tuple(given) if isinstance(given, Collection) else (given,)
    if not all(isinstance(kind, type) and issubclass(kind, BaseException) for kind in kinds):
        raise TypeError(f"{option}= is an exception class, or several in a tuple, not {given!r}")
    return kinds


def listed_topics(on: object) -> Sequence[object]:
    """Return the option ``on``, which is one topic or several, as a sequence."""
    return () if on is None else on if isinstance(on, list | tuple) else [on]


def _topic_names(queue: str, on: object) -> tuple[str, ...]:
    names = set()
    for topic in listed_topics(on):
        name = getattr(topic, "queue", topic)
        if not (isinstance(name, str) and is_topic(name)):
            raise ValueError(
                f'{queue}: on= takes an @app.topic or its name "/APP/{TOPICS}/NAME", not {topic!r}'
            )
        names.add(name)
    return tuple(sorted(names))


def _schedule_of(schedule: Duration | Schedule, timezone: str | tzinfo) -> Schedule | None:
    """Return the schedule that the options ``schedule`` and ``timezone`` describe, or None if there is none."""
    if not isinstance(schedule, Schedule):
        return None if schedule in ("", None) else Schedule(schedule, timezone)
    # "UTC" is the default, so any other value means that the user has passed ``timezone=``.
    if timezone != "UTC":
        raise ValueError("give the time zone to raftq.Schedule(…), not to @app.job")
    return schedule

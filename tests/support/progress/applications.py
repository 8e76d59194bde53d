"""Generates ordinary applications from a seed: their functions, their groups, and when jobs arrive.

Nothing here depends on the state machine, so a seed gives the same application on every commit. It has no priorities,
children, plans or pauses. A change to the draws changes every application, so choose the seeds of
``test_generated_applications.py`` again afterwards.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from random import Random
from statistics import mean
from typing import Any, Final, Literal, NamedTuple

from tests.support.progress.store import HOUR_MS
from tests.support.state_machine.task_table import LEASE_MS

MINUTE_MS: Final = 60_000
RUNS: Final = 800  # the approximate number of job runs in one application
RATE_INTERVALS_MS: Final = {"20/m": 3_000, "5/s": 200, None: 0}
BATCH_WAIT_MS: Final = 5_000
HOT_KEY_INTERVAL_MS: Final = 2_000  # shorter than the wait of a batch
HOT_KEY_JOBS: Final = 60

Health = Literal["ordinary", "slow", "crashing"]


@dataclass(frozen=True, kw_only=True, slots=True)
class Function:
    """A function's settings, and how its jobs behave. Each ``float`` but ``load`` is a probability."""

    queue: str
    kind: str  # "job", "workflow" or "batch"
    settings: dict[str, Any]
    is_sequential: bool
    groups: int
    backlogs: float  # the probability that a group gets all its jobs at once
    load: float  # the arrival rate of the groups without a backlog, relative to their capacity
    run_ms: int
    slow_ms: int
    slow_runs: float
    slow_groups: float  # the probability that all runs of a group are slow
    crashing_groups: float  # the probability that all leases of a group expire
    retries: float
    # The probability that a run is dead-lettered, and later requeued by an operator.
    requeues: float
    snoozes: float  # the probability that a run snoozes its group
    delay_ms: int  # the delay of a retry, requeue, snooze or sleep
    sleeps: tuple[int, ...]  # each workflow draws its number of sleeps from these
    pollers: int  # the number of jobs in the first group that run and sleep forever
    quota: int  # runs per minute, beyond which a job snoozes the function; 0 for no quota
    chains: float  # the probability that a job depends on the previous job of its group
    replacements: float  # the probability that a job replaces a waiting job of its group


class Arrival(NamedTuple):
    """Jobs that are enqueued together, ``after_ms`` after the application's start."""

    after_ms: int
    jobs: int = 1
    polls: bool = False
    replaces: bool = False


class Group(NamedTuple):
    function: Function
    name: str
    health: Health
    arrivals: list[Arrival]


class Application(NamedTuple):
    seed: int
    slots: int
    duration_ms: int
    functions: list[Function]
    groups: list[Group]
    worker_dies_after_ms: int | None


def generate(seed: int) -> Application:
    """Return the application of a seed."""
    random = Random(seed)
    slots = random.choice((1, 2, 4, 4, 8, 32))
    queues = [f"/shop/f{number}" for number in range(random.choice((1, 1, 2, 3)))]
    functions = [_draw_function(random, queue) for queue in queues]
    intervals_ms = [_interval_ms(function, functions, slots) for function in functions]
    runs_per_ms = sum(1 / interval_ms for interval_ms in intervals_ms)
    duration_ms = int(min(max(RUNS / runs_per_ms, MINUTE_MS), 4 * HOUR_MS))
    groups: list[Group] = []
    for function, interval_ms in zip(functions, intervals_ms, strict=True):
        jobs = min(duration_ms / interval_ms, RUNS) / (1 + mean(function.sleeps))
        groups += _draw_groups(random, function, jobs / function.groups, duration_ms)
    dies_after_ms = random.randrange(duration_ms // 2) if random.random() < 0.3 else None
    return Application(seed, slots, duration_ms, functions, groups, dies_after_ms)


def _draw_function(random: Random, queue: str) -> Function:
    pick = random.choice
    kind = pick(("job", "job", "job", "workflow", "workflow", "batch"))
    is_sequential = random.random() < 0.2
    is_batch = kind == "batch"
    # Sequential batch jobs are never replaced, because there each replacement restarts the wait for a full batch.
    may_replace = kind == "job" or (is_batch and not is_sequential)
    return Function(
        queue=queue,
        kind=kind,
        settings=_draw_settings(random, kind, is_sequential=is_sequential),
        is_sequential=is_sequential,
        groups=pick((1, 2, 3, 8, 20, 50, 100)),
        backlogs=pick((0, 0.5, 0.9, 1)),
        load=pick((0.3, 0.8, 1.5)),
        run_ms=pick((20, 20, 100, 500, 5_000)),
        slow_ms=pick((5_000, 10_000, 30_000, 120_000)),
        slow_runs=pick((0, 0.002, 0.02)),
        slow_groups=pick((0, 0, 0, 0.1, 0.95)),
        crashing_groups=pick((0, 0, 0, 0, 0, 0, 0.1, 0.9)),
        retries=pick((0, 0.02, 0.2)),
        requeues=pick((0, 0, 0.05)),
        snoozes=pick((0, 0, 0.02)) if kind == "job" else 0,
        delay_ms=pick((1_000, 10_000, MINUTE_MS)),
        sleeps=pick(((0,), (1,), (0, 0, 3), (8,))) if kind == "workflow" else (0,),
        pollers=0 if is_batch or is_sequential else pick((0, 0, 30, 100)),
        quota=pick((0, 0, 0, 0, 20, 200)) if kind == "job" else 0,
        chains=0 if is_batch else pick((0, 0.1)),
        replacements=pick((0, 0, 0.5)) if may_replace else 0,
    )


def _draw_settings(random: Random, kind: str, *, is_sequential: bool) -> dict[str, Any]:
    pick = random.choice
    settings: dict[str, Any] = {"order": "priority"}
    if is_sequential and kind == "workflow":
        settings = {"order": "fifo", "max_running_per_group": 1}
    elif is_sequential:
        settings = {"order": "strict"}
    elif random.random() < 0.5:
        limits = {
            "max_running": pick((1, 3, 10)),
            "max_running_per_group": pick((1, 2)),
            "rate": pick(("20/m", "5/s")),
            "rate_per_group": "20/m",
        }
        name = pick(list(limits))
        settings[name] = limits[name]
    if kind == "batch":
        settings["batch_size"] = pick((3, 10))
        settings["batch_wait_ms"] = BATCH_WAIT_MS
        settings["batch_per_group"] = pick((False, True))
    return settings


def _mean_run_ms(function: Function) -> float:
    slow_ms = function.slow_ms * (function.slow_runs + function.slow_groups)
    return function.run_ms + slow_ms + LEASE_MS * function.crashing_groups


def _interval_ms(function: Function, functions: Sequence[Function], slots: int) -> float:
    """Estimate the time between two starts of a busy function, from the tightest of its limits."""
    settings = function.settings
    per_group = 1 if function.is_sequential else settings.get("max_running_per_group", RUNS)
    concurrency = min(settings.get("max_running", RUNS), per_group * function.groups)
    held_ms = _mean_run_ms(function) + (function.delay_ms if any(function.sleeps) else 0)
    interval_ms = max(
        sum(map(_mean_run_ms, functions)) / slots,
        held_ms / concurrency,
        RATE_INTERVALS_MS[settings.get("rate")],
        RATE_INTERVALS_MS[settings.get("rate_per_group")] / function.groups,
        MINUTE_MS / function.quota if function.quota else 0,
    )
    return float(interval_ms / settings.get("batch_size", 1))


def _draw_groups(
    random: Random, function: Function, share: float, duration_ms: int
) -> Iterator[Group]:
    """Yield a function's groups. Each can expect to finish about ``share`` jobs."""
    for number in range(function.groups):
        arrivals = _draw_arrivals(random, function, share, duration_ms)
        health: Health = "ordinary"
        if number == 0:
            arrivals += _draw_pollers_and_hot_key(random, function, duration_ms)
        elif random.random() < function.crashing_groups:
            health = "crashing"
        elif random.random() < function.slow_groups:
            health = "slow"
        yield Group(function, f"g{number}", health, arrivals)


def _draw_arrivals(
    random: Random, function: Function, share: float, duration_ms: int
) -> list[Arrival]:
    if random.random() < function.backlogs:
        return [Arrival(random.choice((0, 0, duration_ms // 5)), jobs=int(2 * share) + 1)]
    size = random.choice((1, 1, 1 + function.groups // 10))
    return [
        Arrival(random.randrange(duration_ms), replaces=random.random() < function.replacements)
        for _ in range(int(function.load * share * size) + 1)
    ]


def _draw_pollers_and_hot_key(
    random: Random, function: Function, duration_ms: int
) -> Iterator[Arrival]:
    for _ in range(function.pollers):
        yield Arrival(random.randrange(duration_ms // 6), polls=True)
    if function.replacements:
        first_ms = random.randrange(duration_ms // 2)
        for number in range(HOT_KEY_JOBS):
            yield Arrival(first_ms + number * HOT_KEY_INTERVAL_MS, replaces=True)

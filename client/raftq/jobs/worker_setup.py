"""Set up a ``Worker`` for the jobs of some apps.

The worker claims from the queue of each function. It also stores the schedules and limits from ``@app.job`` in the
cluster. An external function is only declared in its app: a person or another program finishes its jobs, so no worker
claims them.

Each function belongs to a worker pool, and a worker runs only the functions of its own pools. But it registers the
functions of the other pools too, so that the cluster can report a pool that has never had a worker.

The option ``only`` limits a worker to selected functions. The worker then stores schedules and limits only for the
selected functions and for external functions. It leaves the remaining functions alone, because their workers may run
another release.
"""

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Any, Protocol, cast

from raftq.client.async_client import AsyncClient
from raftq.client.sync_client import Client
from raftq.errors import InvalidRequest
from raftq.jobs import job_state, results
from raftq.jobs.batch_runs import batch_handler_of
from raftq.jobs.config import DEFAULT_POOL, refuse_options
from raftq.jobs.definition import (
    JobApp,
    JobDefinition,
    app_state,
    is_in_memory,
    log_level_of,
    spec_of,
)
from raftq.jobs.deploys.deploy_sync import DeploySync
from raftq.jobs.functions import JobFunction
from raftq.jobs.handler import Middleware, handler_of
from raftq.jobs.limits.limit import Budget, Limit, limit_spec
from raftq.jobs.limits.limited_calls import limited
from raftq.jobs.resources import open_resource
from raftq.transport.backoff import Backoff
from raftq.transport.clock import Clock
from raftq.wire.documents import MAX_CLAIM_QUEUES
from raftq.worker.calls.handlers import Handler
from raftq.worker.logs.logs import abbreviate_queues
from raftq.worker.worker import Worker, control_of


class WorkerApp(JobApp, Protocol):
    """The part of the ``App`` interface that a worker needs."""

    @property
    def functions(self) -> Mapping[str, JobFunction[..., Any]]: ...


class _WorkflowSpec(Protocol):
    """The part of ``WorkflowSpec`` that a worker needs. It is a protocol, as this package cannot import that class."""

    def register(self, worker: Worker, middlewares: Sequence[Middleware]) -> None: ...


def worker_of(
    apps: Sequence[WorkerApp],
    *,
    client: AsyncClient | Client | str | None = None,
    only: Collection[str] | None = None,
    pools: Collection[str] = (DEFAULT_POOL,),
    **options: Any,
) -> Worker:
    """Create a worker for the functions of some apps.

    Args:
        apps: the apps. If all their functions are ``external``, the worker only stores their options and schedules.
        client: the cluster to claim from. Default: the client of the first app.
        only: the names or queues of the functions to run. Default: all functions in ``pools``.
        pools: the worker runs only functions that are assigned to these worker pools.
        options: passed to :class:`~raftq.Worker`.

    Raises:
        InvalidRequest: the apps have no functions, the worker would run more than ``MAX_CLAIM_QUEUES`` functions, or
            ``only`` or ``pools`` has an unknown name.
        ValueError: two apps have a job with the same queue.
        TypeError: ``options`` has an option that must be set in ``@app.job`` or on the queue, not on the worker.
    """
    _check_options(set(options))
    client = client or apps[0].client
    runnable, served = _select(apps, only, pools)
    queues = [function.queue for _, function in runnable]
    if len(queues) > MAX_CLAIM_QUEUES:
        raise InvalidRequest(
            f"a worker can serve {MAX_CLAIM_QUEUES:,} queues, and needs one for each job and workflow:"
            " split the functions into several apps, with separate workers"
        )
    worker = Worker(client, *queues, **options)
    control = control_of(worker)
    control.release = next(filter(None, [app_state(app).release for app in apps]), "")
    is_partial = only is not None
    limits = _limits_of(apps, served, is_partial=is_partial)
    unselected = _functions_of(apps).keys() - served.keys() if is_partial else None
    deploy_sync = DeploySync(served, limits, pools, unselected=unselected)
    running_pools = {spec_of(function).config.pool for _, function in runnable}

    async def load_and_store(client: AsyncClient) -> None:
        for state in map(app_state, apps):
            for pool, name, resource in state.pool_resources:
                # In a test, resources open only on first use, because the test may not need them.
                if pool in running_pools and state.in_memory is None:
                    await open_resource(name, resource, control.services.threads)
        await deploy_sync.write(client)

    control.on_start = load_and_store
    control.held_queues = deploy_sync.held_queues
    control.background = partial(_while_running, apps, deploy_sync)
    for app, function in runnable:
        if spec_of(function).is_workflow:
            cast(_WorkflowSpec, spec_of(function)).register(worker, app_state(app).middlewares)
        else:
            handler = job_handler(function, _middlewares_of(app, function))
            if (limit := spec_of(function).config.limit) is not None:
                handler = limited(handler, limit)
            handle_jobs(worker, function, handler, spec_of(function).config.backoff)
    return worker


async def _while_running(
    apps: Sequence[WorkerApp], deploy_sync: DeploySync, client: AsyncClient, clock: Clock
) -> None:
    """Keep the code's declarations stored, and let the apps know that they have a worker in this process."""
    for app in apps:
        app_state(app).workers.add(deploy_sync)
    try:
        await deploy_sync.keep_updated(client, clock)
    finally:
        for app in apps:
            app_state(app).workers.discard(deploy_sync)


def _select(
    apps: Sequence[WorkerApp], only: Collection[str] | None, pools: Collection[str]
) -> tuple[list[tuple[WorkerApp, JobFunction[..., Any]]], dict[str, JobFunction[..., Any]]]:
    """Select a worker's functions, and return ``(runnable, served)``.

    - ``runnable``: the functions that the worker runs, each with its app.
    - ``served``: the functions whose options and schedules the worker stores in the cluster, keyed by queue.
    """
    _check_pools(apps, pools)
    functions = _functions_of(apps)
    selected = functions.keys() if only is None else _selected_queues(apps, only, pools)
    served = {
        queue: function
        for app in apps
        if not selected.isdisjoint(app.functions)
        for queue, function in app.functions.items()
        if queue in selected or spec_of(function).config.is_external
    }
    runnable = [
        (app, function)
        for app, function in runnable_functions(apps)
        if function.queue in selected and spec_of(function).config.pool in pools
    ]
    return runnable, served


def _limits_of(
    apps: Sequence[WorkerApp], served: Mapping[str, JobDefinition], *, is_partial: bool
) -> list[Limit | Budget]:
    """Return the limits and budgets that a worker stores: those that its functions use, and without ``only`` all."""
    used = [uses for function in served.values() if (uses := spec_of(function).config.limit)]
    declared = (
        [] if is_partial else [limit for app in apps for limit in app_state(app).limits.values()]
    )
    budgets = [
        budget
        for limit in (*used, *declared)
        if isinstance(limit, Limit)
        for budget in limit_spec(limit).budgets
    ]
    limits: dict[str, Limit | Budget] = {}
    for limit in (*budgets, *used, *declared):
        if limits.setdefault(limit.path, limit) is not limit:
            raise ValueError(f"there are two limits {limit.path}: declare it once, and import it")
        if any(limit.path in app.functions for app in apps):
            raise ValueError(
                f"there are a job and a limit {limit.path}: give one of them another name="
            )
    return list(limits.values())


def _middlewares_of(app: WorkerApp, function: JobDefinition) -> Sequence[Middleware]:
    """Return a function's middlewares. That of ``pause_on`` is the innermost, so the others see the real outcome."""
    middlewares = app_state(app).middlewares
    limit = spec_of(function).config.limit
    outages = None if limit is None else limit_spec(limit).outages
    return [*middlewares, outages.watch] if outages and outages.pause_on else middlewares


def _check_options(names: set[str]) -> None:
    refuse_options(names & {"attempts", "timeout"}, "the worker of an app", "give it to @app.job")
    refuse_options(names & {"max_expired_leases"}, "the worker of an app", "use raftq queues set")


def runnable_functions(apps: Sequence[WorkerApp]) -> list[tuple[WorkerApp, JobFunction[..., Any]]]:
    """Return the functions that workers run, each with its app. External ones count only if a test has mocked them."""
    return [
        (app, function)
        for app in apps
        for function in app.functions.values()
        if not spec_of(function).config.is_external or _is_mocked(function)
    ]


def _is_mocked(function: JobFunction[..., Any]) -> bool:
    is_test = is_in_memory(function.app)
    return is_test and function.function is not function.__wrapped__


def pools_of(apps: Sequence[WorkerApp]) -> list[str]:
    """Return the worker pools that have a function, sorted; the default pool if all functions are external."""
    pools = {spec_of(function).config.pool for _, function in runnable_functions(apps)}
    return sorted(pools) or [DEFAULT_POOL]


def _check_pools(apps: Sequence[WorkerApp], pools: Collection[str]) -> None:
    if not any(app.functions for app in apps):
        raise InvalidRequest("a worker needs at least one queue: its apps have no @app.job")
    known = pools_of(apps)
    if isinstance(pools, str) or not pools:
        raise InvalidRequest("pools= takes a list of names, with at least one")
    if unknown := set(pools).difference(known):
        raise InvalidRequest(
            f"no job or workflow is in the pool {min(unknown)!r}: choose with --pool from {', '.join(known)}"
        )


def _selected_queues(
    apps: Sequence[WorkerApp], names: Collection[str], pools: Collection[str]
) -> set[str]:
    """Return the queues of the functions that ``names`` selects.

    Each item is a function's name or its queue. If several apps have a function with a given name, all are selected.
    """
    if isinstance(names, str) or not names:
        raise InvalidRequest("only= takes a list of names, with at least one")
    functions = [
        (function.queue.removeprefix(f"{app.path}/"), function)
        for app in apps
        for function in app.functions.values()
    ]
    selected = set()
    for wanted in names:
        matches = [function for name, function in functions if wanted in (name, function.queue)]
        if not matches:
            known = tuple(
                name for name, function in functions if not spec_of(function).config.is_external
            )
            raise InvalidRequest(
                f"there is no job or workflow {wanted!r}; there are {abbreviate_queues(known)}"
            )
        matches = [function for function in matches if not spec_of(function).config.is_external]
        if not matches:
            raise InvalidRequest(f"{wanted} is external, so no worker runs it")
        queues = {function.queue for function in matches if spec_of(function).config.pool in pools}
        if not queues:
            pool = spec_of(matches[0]).config.pool
            raise InvalidRequest(f"{wanted} is in the pool {pool}: add --pool {pool}")
        selected |= queues
    return selected


def job_handler(function: JobFunction[..., Any], middlewares: Sequence[Middleware]) -> Any:
    """Return the worker's handler for a job function, or for a batch job function."""
    make = batch_handler_of if spec_of(function).config.batch_size else handler_of
    return make(function, middlewares)


def handle_jobs(
    worker: Worker, function: JobDefinition, handler: Handler, backoff: Backoff | None
) -> None:
    """Register the handler and the retry policy of a function with a worker."""
    config = spec_of(function).config
    control_of(worker).handle(
        function.queue,
        handler,
        # A worker runs an external function only if a test has mocked the function. Do not retry such a mock.
        attempts=1 if config.is_external else config.attempts,
        backoff=backoff,
        retry_if=config.is_retryable,
        failed_header=job_state.final_header,
        follows_changes=True,
        log_level=log_level_of(function),
        failed_result=results.of_failure,
        timeout=config.timeout_s,
        takes_batches=config.batch_size is not None,
    )


def _functions_of(apps: Sequence[WorkerApp]) -> dict[str, JobFunction[..., Any]]:
    """Map each queue to its function. Raise ValueError if two apps with the same path define the same job."""
    functions: dict[str, JobFunction[..., Any]] = {}
    for app in apps:
        for function in app.functions.values():
            if (first := functions.setdefault(function.queue, function)) is not function:
                raise ValueError(
                    f"there are two jobs {function.queue}, in {first.__module__} and {function.__module__}: give one"
                    " of them another name="
                )
    return functions

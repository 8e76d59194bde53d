"""Store the records, schedules, limits and subscriptions of a worker's code, unless another worker runs newer code.

During a deploy, old and new workers run side by side, and start in any order. Only the newest code that is still
running, the *current* version, may write (``versions``). A worker checks that at its start, whenever other code starts
or stops (``live_code``), and once a minute. A function's implementation always wins over a stub (``external=True``).

The current code removes a limit only once no running code has it. A function never runs without its limits: until they
are stored, the worker *holds* its queue. It claims only from the others, whose jobs may free the space that the limits
need.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import Final

from raftq.client.async_client import AsyncClient, calls_of
from raftq.errors import InvalidRequest, Overloaded, PermissionDenied, RaftqError, TooLarge
from raftq.jobs.definition import JobDefinition, spec_of
from raftq.jobs.deploys.declarations import (
    Declaration,
    FunctionRecord,
    SettingsInCode,
    declaration_of,
    declaration_of_limit,
    namespace_of,
)
from raftq.jobs.deploys.in_code import declare_schedules, delete_removed_schedules
from raftq.jobs.deploys.live_code import POLL_S, LiveCode
from raftq.jobs.deploys.origins import Program
from raftq.jobs.deploys.queue_settings import hold_without_limits, write_settings
from raftq.jobs.deploys.records import Current, Currents, Records
from raftq.jobs.deploys.subscriptions import (
    declare_subscriptions,
    keep_messages,
    missing_subscribers,
    unsubscribe_abandoned,
    unsubscribe_deleted,
)
from raftq.jobs.history import warn_about_retention
from raftq.jobs.limits.limit import Budget, Limit
from raftq.safe_text.command_line import command_line
from raftq.transport.api import WAITS_FOR_CAPACITY
from raftq.transport.clock import Clock
from raftq.wire.history import DEFAULT_HISTORY_MS
from raftq.wire.jobs import record_id
from raftq.wire.names import FUNCTIONS_SUFFIX

# How often a worker compares its code with the function records that are stored in the cluster.
CHECK_INTERVAL_S: Final = 60.0
SWEEP_INTERVAL_S: Final = (
    3_600.0  # how often it looks for abandoned subscriptions while no code changes
)
SHARING_FORMAT: Final = 2  # the log format of the node's features ``SHARED_LIMITS`` and ``TOPICS``
BUDGETS_FORMAT: Final = 3  # that of ``BUDGETS``

_log: Final = logging.getLogger("raftq.worker")


class DeploySync:
    """Keeps the stored schedules, limits and subscriptions of one worker's functions up to date.

    Args:
        functions: the functions to declare, by queue.
        limits: the shared limits and budgets to declare.
        pools: the pools that the worker runs.
        unselected: the queues of the further functions in its apps, which it must leave alone; None without ``only``.
    """

    def __init__(
        self,
        functions: Mapping[str, JobDefinition],
        limits: Iterable[Limit | Budget],
        pools: Collection[str],
        *,
        unselected: Collection[str] | None,
    ) -> None:
        self._functions = functions
        self._programs = _programs_of(functions.values(), pools) if unselected is None else {}
        self._names = _names_by_path(functions, unselected or ())
        self._sweep_at_s = 0.0
        self._declarations = list(map(declaration_of_limit, limits))
        for function in functions.values():
            config = spec_of(function).config
            program = self._programs.get(namespace_of(function.queue))
            origin = None if program is None else program.origin_of(function)
            is_other = not config.is_external and config.pool not in pools
            self._declarations.append(declaration_of(function, origin, is_of_other_pool=is_other))
        self._live = {
            namespace: LiveCode(namespace, declared)
            for namespace, declared in _by_namespace(self._declarations).items()
        }
        self._records = {namespace: Records(live) for namespace, live in self._live.items()}
        self._refused = set[str]()  # the namespaces whose poll waits for the next periodic check
        self._has_started = False
        self._is_steady = False  # whether the worker has run for ``CHECK_INTERVAL_S``
        self._has_code_changed = True  # whether code has started or stopped since the last check
        self._needs_full_check = False  # whether no check has succeeded since such a change
        self._is_checking = asyncio.Lock()
        # The queues whose schedules and limits this worker may store, because no running worker has newer code.
        self._current_queues: set[str] = set()
        self.held_queues: set[str] = set()
        """The queues and shared limits whose settings are not known to be stored."""

    async def write(self, client: AsyncClient) -> None:
        """Store all schedules and limits, before the worker claims its first task.

        If the cluster is full, return without waiting, because the worker must run tasks to free capacity.
        :meth:`keep_updated` tries the write again later.
        """
        self.held_queues |= {
            declaration.queue for declaration in self._declarations if _needs_limits(declaration)
        }
        token = WAITS_FOR_CAPACITY.set(False)
        try:
            if not self._has_started:
                await self._poll(client)
                self._has_started = True
            self._has_code_changed = True
            await self._check(client)
        except Overloaded as error:
            _log.warning("schedules and limits will be stored later: %s", error)
        except InvalidRequest:
            await self._check_log_format(client)
            raise
        else:
            # Nodes accept subscriptions before the cluster is upgraded, but deliver nothing.
            if any(declaration.record.has_subscribed for declaration in self._declarations):
                await self._check_log_format(client)
            for queue, function in self._functions.items():
                if queue not in self._current_queues:
                    _warn_about_ignored_stub(function)
                    if queue in self.held_queues:
                        _log.warning(
                            "newer code has configured %s without a limit that this code has. This worker stores"
                            " its own once that code has stopped",
                            queue,
                        )
        finally:
            WAITS_FOR_CAPACITY.reset(token)
        for queue in sorted(self.held_queues & self._functions.keys()):
            _log.error("not running %s until its limits are stored; see raftq check", queue)

    async def keep_updated(self, client: AsyncClient, clock: Clock) -> None:
        """Store the declarations periodically, and whenever other code starts or stops."""
        WAITS_FOR_CAPACITY.set(False)
        is_due = asyncio.Event()
        # In separate tasks, because this code would look dead if a slow check delayed the polls.
        async with asyncio.TaskGroup() as group:
            group.create_task(self._keep_checking(client, is_due))
            await self._keep_polling(client, clock, is_due)

    async def _keep_polling(self, client: AsyncClient, clock: Clock, is_due: asyncio.Event) -> None:
        checked_at_s = clock.monotonic()
        while True:
            await clock.sleep(POLL_S)
            if not self._has_started:
                checked_at_s = clock.monotonic()
                continue
            if is_periodic := clock.monotonic() >= checked_at_s + CHECK_INTERVAL_S:
                checked_at_s, self._is_steady = clock.monotonic(), True
                self._refused.clear()
            with suppress(RaftqError):  # if the problem lasts, the worker's claims report it
                await self._poll(client)
            if is_periodic or self._has_code_changed:
                is_due.set()

    async def _keep_checking(self, client: AsyncClient, is_due: asyncio.Event) -> None:
        while await is_due.wait():
            is_due.clear()
            try:
                await self._check(client)
            except InvalidRequest as error:
                _log.warning("cannot update schedules and limits: %s", error)
            except RaftqError as error:
                # Log only at debug level. If the problem lasts, the worker's claims fail too and report it.
                _log.debug("cannot update schedules and limits: %s", error)

    async def _poll(self, client: AsyncClient) -> None:
        for namespace, live in self._live.items():
            try:
                if namespace not in self._refused and await live.poll(client):
                    self._has_code_changed = True
            except (PermissionDenied, InvalidRequest, TooLarge):
                self._refused.add(namespace)
            except Overloaded as error:
                _log.debug("cannot announce this code in %s: %s", namespace, error)

    async def _check_log_format(self, client: AsyncClient) -> None:
        """Raise InvalidRequest if the code declares something for which the cluster is too old."""
        needs = filter(None, map(_log_format_of, self._declarations))
        log_format, feature = max(needs, key=lambda need: need[0], default=(0, ""))
        if feature and (await client.cluster.status()).log_format < log_format:
            raise InvalidRequest(
                f"the cluster is too old for {feature}: upgrade raftq on all nodes, and then run"
                " 'raftq cluster upgrade'"
            )

    async def _check(self, client: AsyncClient) -> None:
        """Store what is due. After a change of the running code, that is everything."""
        async with self._is_checking:
            has_code_changed, self._has_code_changed = self._has_code_changed, False
            if has_code_changed:
                self._needs_full_check = True
                self._current_queues.clear()  # other code may have been current meanwhile
            try:
                await self._write(client)
            except RaftqError as error:
                # After an outage, try again at the next poll. Anything else can wait for the periodic check.
                if error.retryable and not isinstance(error, Overloaded):
                    self._has_code_changed |= has_code_changed
                raise

    async def _write(self, client: AsyncClient) -> None:
        await calls_of(client).learn_limits()
        current = await self._update_records(
            client, {declaration: {} for declaration in self._declarations}
        )
        outdated = [declaration for declaration in self._declarations if declaration not in current]
        if with_limits := list(filter(_needs_limits, outdated)):
            await hold_without_limits(client, with_limits, self.held_queues)
        await self._write_settings(client, current)
        functions = self._functions_of(current)
        await declare_schedules(client, functions)
        await delete_removed_schedules(
            client,
            [function for function in functions if function.queue not in self._current_queues],
        )
        await self._write_subscriptions(client, current)
        if self._needs_full_check:
            await keep_messages(client, self._functions_of(outdated))
        if self._needs_full_check or client.clock.monotonic() >= self._sweep_at_s:
            await self._sweep_subscriptions(client)
        self._current_queues = {declaration.queue for declaration in current}
        self._needs_full_check = False

    async def _sweep_subscriptions(self, client: AsyncClient) -> None:
        """End the subscriptions of functions that this code lacks, if they are deleted or abandoned."""
        for path, names in self._names.items():
            if missing := await missing_subscribers(client, path, names):
                namespace = path + FUNCTIONS_SUFFIX
                if self._needs_full_check and (program := self._programs.get(namespace)):
                    await unsubscribe_deleted(client, missing, self._live[namespace], program)
                await unsubscribe_abandoned(client, missing, path)
        self._sweep_at_s = client.clock.monotonic() + SWEEP_INTERVAL_S

    async def _write_settings(self, client: AsyncClient, current: Currents) -> None:
        """Write the queue settings of the current declarations where needed.

        That is in four cases: a declaration was not current at the previous check, its queue is held, one of its limits
        is missing from its stored settings, or one of those has to be removed.
        """
        due = {}
        for declaration, found in current.items():
            stored = {
                name: value
                for name, value in found.record.stored.items()
                if not (declaration.removes(name) and found.is_needed(name))
            }
            if (
                declaration.queue not in self._current_queues
                or declaration.queue in self.held_queues
                or declaration.limits.keys() - stored.keys()
                or any(map(declaration.removes, stored))
            ):
                due[declaration] = stored
        if written := due and await write_settings(client, due, self.held_queues):
            await self._update_records(client, written)

    async def _write_subscriptions(self, client: AsyncClient, current: Currents) -> None:
        subscribers = {
            declaration: found
            for declaration, found in current.items()
            if found.record.has_subscribed
        }
        by_queue = {declaration.queue: found for declaration, found in subscribers.items()}
        await declare_subscriptions(
            client,
            self._functions_of(subscribers),
            maybe_outdated=[queue for queue in by_queue if by_queue[queue].record.versions is None],
            with_rivals=[queue for queue in by_queue if by_queue[queue].has_rival],
        )

    def _functions_of(self, declarations: Iterable[Declaration]) -> list[JobDefinition]:
        return [
            self._functions[declaration.queue]
            for declaration in declarations
            if not declaration.is_limit
        ]

    async def _update_records(self, client: AsyncClient, written: SettingsInCode) -> Currents:
        """Update the records of each app separately, because different paths can be in different shards."""
        current: Currents = {}
        for namespace, declarations in _by_namespace(written).items():
            declared = {declaration: written[declaration] for declaration in declarations}
            try:
                records = self._records[namespace]
                current |= await records.update(client, declared, is_steady=self._is_steady)
            except (PermissionDenied, InvalidRequest) as error:
                current |= self._assume_current(namespace, declared, error)
        return current

    def _assume_current(
        self, namespace: str, declared: SettingsInCode, error: RaftqError
    ) -> Currents:
        """Make up the records to which the worker has no access. Otherwise its limits might never be stored.

        The first time, report that no settings are stored, so that they are written. After that, report them all as
        stored, so that only missing ones are written. The same goes for the limits of another app.
        """
        is_first = any(
            declaration.queue not in self._current_queues and not declaration.is_limit
            for declaration in declared
        )
        if is_first and not any(declared.values()):
            pattern = namespace.removesuffix(FUNCTIONS_SUFFIX) + "/*"
            warn_about_retention(error, pattern, DEFAULT_HISTORY_MS)
        return {
            declaration: Current(
                FunctionRecord(
                    stored={} if is_first else declaration.settings,
                    has_subscribed=declaration.record.has_subscribed
                    or (is_first and not declaration.is_limit),
                )
            )
            for declaration in declared
        }


def _by_namespace(declarations: Iterable[Declaration]) -> dict[str, list[Declaration]]:
    grouped = defaultdict[str, list[Declaration]](list)
    for declaration in declarations:
        grouped[namespace_of(declaration.queue)].append(declaration)
    return grouped


def _programs_of(functions: Iterable[JobDefinition], pools: Collection[str]) -> dict[str, Program]:
    """Return the program in each namespace of records."""
    grouped = defaultdict[str, list[JobDefinition]](list)
    for function in functions:
        grouped[namespace_of(function.queue)].append(function)
    return {namespace: Program(found, pools) for namespace, found in grouped.items()}


def _names_by_path(
    functions: Mapping[str, JobDefinition], unselected: Iterable[str]
) -> dict[str, set[str]]:
    """Return the names of all functions at each path at which the worker implements one."""
    names = {
        queue.rpartition("/")[0]: set[str]()
        for queue, function in functions.items()
        if not spec_of(function).config.is_external
    }
    for queue in (*functions, *unselected):
        path, _, name = queue.rpartition("/")
        if path in names:
            names[path].add(name)
    return names


def _log_format_of(declaration: Declaration) -> tuple[int, str] | None:
    """Return the log format that a declaration needs, and the part that needs it. None if any format will do."""
    if declaration.is_budget:
        return BUDGETS_FORMAT, f"the budget {declaration.queue}"
    if declaration.is_limit:
        return SHARING_FORMAT, f"the limit {declaration.queue}"
    if declaration.record.has_subscribed:
        return SHARING_FORMAT, f"on= of {declaration.queue}"
    return None


def _needs_limits(declaration: Declaration) -> bool:
    return bool(declaration.limits) and not declaration.record.external


def _warn_about_ignored_stub(function: JobDefinition) -> None:
    config = spec_of(function).config
    if config.is_external and (config.schedule or config.limits() or config.topics):
        _log.warning(
            "%s: the schedule, limits and topics of this stub are not stored, because other code declares the function."
            " If that code is gone, delete its record: %s",
            function.queue,
            command_line("raftq doc rm", namespace_of(function.queue), record_id(function.name)),
        )

"""Store the records, schedules, limits and subscriptions of a worker's code, unless another worker runs newer code.

During a deploy, old and new workers run side by side, and start in any order. Only the newest code that is still
running, the *current* version, may write. After a rollback, the old code becomes current again within minutes.

How workers find the current version:

- A version is a digest of what the code declares about a function.
- Each function has a record, a doc in the app's ``raftq-functions`` namespace. The record lists the versions in the
  order of their first appearance, and names the current version. Each worker checks it once a minute.
- Workers with older code *probe* for the current version by incrementing a counter in the record. Workers with the
  current version reset the counter. If it reaches ``MAX_MISSED_PROBES``, the older code becomes current.
- A function's implementation always wins over a mere declaration (``external=True``), even a newer one.

How an operator's settings survive a deploy:

- The record lists the queue settings that workers have last written. If the queue has another value, an operator has
  set it. Workers leave that value alone until the value in the code changes.
- A record and a setting cannot be written atomically. So a worker removes the old value from the record, writes the
  setting, and then records the new value. After a crash in between, the setting is written again.

A function never runs without its limits. Until they are stored, the worker *holds* its queue: it claims only from the
others, whose jobs may free the space that the limits need.

A shared limit has a record and versions like a function, and is stored before the queues that use it. If the code drops
``uses=`` or an option of a limit, the setting stays in the record until a worker has removed it from the queue.

Workers preserve unknown fields of a record, which a later release of raftq may have written.
"""

import asyncio
import logging
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Final, TypeAlias

import msgspec
from msgspec import UNSET
from msgspec.structs import asdict, replace

from raftq.client.async_client import AsyncClient, calls_of
from raftq.errors import (
    DependencyError,
    InvalidRequest,
    Overloaded,
    PermissionDenied,
    RaftqError,
)
from raftq.jobs.definition import JobDefinition, spec_of
from raftq.jobs.deploys.declarations import (
    BOUNDS,
    NO_VERSIONS,
    CodeVersions,
    Declaration,
    FunctionRecord,
    declaration_of,
    declaration_of_limit,
)
from raftq.jobs.deploys.in_code import (
    declare_schedules,
    delete_removed_schedules,
)
from raftq.jobs.deploys.subscriptions import declare_subscriptions
from raftq.jobs.held_jobs import MAX_TRIES, RETRY_PAUSE_S
from raftq.jobs.history import warn_about_retention, write_retention
from raftq.jobs.limits.limit import Limit
from raftq.model.docs import Doc, DocInsert
from raftq.model.tasks import Modification
from raftq.transport.api import WAITS_FOR_CAPACITY
from raftq.transport.clock import Clock
from raftq.wire.history import DEFAULT_HISTORY_MS
from raftq.wire.jobs import record_id
from raftq.wire.names import FUNCTIONS_SUFFIX
from raftq.wire.queue_settings import Settings

# How often a worker compares its code with the function records that are stored in the cluster.
CHECK_INTERVAL_S: Final = 60.0
SHARING_FORMAT: Final = 2  # the log format of the node's features ``SHARED_LIMITS`` and ``TOPICS``

# The queue settings that a function's options can set. Each maps to the value that resets it in ``raftq queues set``.
_RESETS: Final = {
    **dict.fromkeys(BOUNDS, 0),
    "batch_size": 0,
    "uses": 0,
    "order": "priority",
    "history_ms": "inherit",
}

# Maps a declaration to queue settings from its code, by name, such as ``{"max_running": 4}``. It can be a subset of
# the settings, for example only the settings that have been stored. None stands for a removed setting.
Declared: TypeAlias = dict[Declaration, dict[str, Any]]
Records: TypeAlias = dict[Declaration, FunctionRecord]

_log: Final = logging.getLogger("raftq.worker")


class DeploySync:
    """Keeps the stored schedules and limits of one worker's functions up to date."""

    def __init__(self, functions: Mapping[str, JobDefinition], limits: Iterable[Limit]) -> None:
        self._functions = functions  # by queue
        self._declarations = [
            *map(declaration_of_limit, limits),
            *map(declaration_of, functions.values()),
        ]
        # The queues whose schedules and limits this worker may store, because no running worker has newer code.
        self._current_queues: set[str] = set()
        self.held_queues: set[str] = set()
        """The queues and shared limits whose settings are not known to be stored."""

    async def write(self, client: AsyncClient) -> None:
        """Store all schedules and limits, before the worker claims its first task.

        If the cluster is full, return without waiting, because the worker must run tasks to free capacity.
        :meth:`keep_updated` tries the write again later.
        """
        self._current_queues.clear()
        self.held_queues |= {
            declaration.queue
            for declaration in self._declarations
            if declaration.limits and not declaration.record.external
        }
        token = WAITS_FOR_CAPACITY.set(False)
        try:
            await self._write(client)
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
                            " its own within five minutes after that code has stopped",
                            queue,
                        )
        finally:
            WAITS_FOR_CAPACITY.reset(token)
        for queue in sorted(self.held_queues & self._functions.keys()):
            _log.error("not running %s until its limits are stored; see raftq check", queue)

    async def keep_updated(self, client: AsyncClient, clock: Clock) -> None:
        """Periodically store each function's schedule, and its limits if needed, unless a worker runs newer code."""
        while True:
            await clock.sleep(CHECK_INTERVAL_S)
            try:
                await self._write(client)
            except InvalidRequest as error:
                _log.warning("cannot update schedules and limits: %s", error)
            except RaftqError as error:
                # Log only at debug level. If the problem lasts, the worker's claims fail too and report it.
                _log.debug("cannot update schedules and limits: %s", error)

    async def _check_log_format(self, client: AsyncClient) -> None:
        """Raise InvalidRequest if the code declares something for which the cluster is too old."""
        needs = [
            f"the limit {declaration.queue}"
            for declaration in self._declarations
            if declaration.is_limit
        ]
        needs += [
            f"on= of {declaration.queue}"
            for declaration in self._declarations
            if declaration.record.has_subscribed
        ]
        if needs and (await client.cluster.status()).log_format < SHARING_FORMAT:
            raise InvalidRequest(
                f"the cluster is too old for {needs[0]}: upgrade raftq on all nodes, and then run"
                " 'raftq cluster upgrade'"
            )

    async def _write(self, client: AsyncClient) -> None:
        await calls_of(client).learn_limits()
        current = await self._update_records(
            client, {declaration: {} for declaration in self._declarations}
        )
        await self._release_outdated(client, current)
        await self._write_settings(client, current)
        functions = [
            self._functions[declaration.queue]
            for declaration in current
            if not declaration.is_limit
        ]
        await declare_schedules(client, functions)
        await delete_removed_schedules(
            client,
            [function for function in functions if function.queue not in self._current_queues],
        )
        subscribers = [
            self._functions[declaration.queue]
            for declaration in current
            if current[declaration].has_subscribed
        ]
        without_records = {
            declaration.queue for declaration in current if current[declaration].versions is None
        }
        await declare_subscriptions(client, subscribers, maybe_outdated=without_records)
        self._current_queues = {declaration.queue for declaration in current}

    async def _release_outdated(self, client: AsyncClient, current: Records) -> None:
        """Stop holding the queues that other code configures, once they have a value for each limit of this code.

        A shared limit only has to exist. Otherwise newer code that changes it would stop this worker's functions.
        """
        held = self.held_queues
        if outdated := [
            declaration
            for declaration in self._declarations
            if declaration.queue in held and declaration not in current
        ]:
            rows = {row.pattern: row for row in await client.settings()}
            for declaration in outdated:
                needed = {"shared"} if declaration.is_limit else declaration.limits.keys()
                if needed <= _values_of(rows, declaration.queue).keys():
                    held.discard(declaration.queue)

    async def _write_settings(self, client: AsyncClient, current: Records) -> None:
        """Write the queue settings of the current declarations where needed.

        That is in four cases: a declaration was not current at the previous check, its queue is held, one of its limits
        is missing from its stored settings, or one of those has to be removed.
        """
        due = {
            declaration: record.stored
            for declaration, record in current.items()
            if declaration.queue not in self._current_queues
            or declaration.queue in self.held_queues
            or declaration.limits.keys() - record.stored.keys()
            or any(map(declaration.removes, record.stored))
        }
        if written := due and await write_settings(client, due, self.held_queues):
            await self._update_records(client, written)

    async def _update_records(self, client: AsyncClient, written: Declared) -> Records:
        """Call :func:`update_records` once for each app path, because different paths can be in different shards."""
        by_path: dict[str, Declared] = {}
        for declaration, settings in written.items():
            by_path.setdefault(declaration.queue.rpartition("/")[0], {})[declaration] = settings
        current: Records = {}
        for path, declared in by_path.items():
            try:
                current |= await update_records(client, path + FUNCTIONS_SUFFIX, declared)
            except (PermissionDenied, InvalidRequest) as error:
                # Without access to the records, the worker cannot find out which code is the newest. It assumes that
                # its own code is, because otherwise its limits might never be stored. The first time, report that no
                # settings are stored (``{}``), so that ``_write_settings`` writes them. After that, report them all as
                # stored, so that only missing ones are written. The same goes for the limits of another app.
                is_first = any(
                    declaration.queue not in self._current_queues and not declaration.is_limit
                    for declaration in declared
                )
                if is_first and not any(declared.values()):
                    warn_about_retention(error, f"{path}/*", DEFAULT_HISTORY_MS)
                current |= {
                    declaration: FunctionRecord(
                        stored={} if is_first else declaration.settings,
                        has_subscribed=declaration.record.has_subscribed
                        or (is_first and not declaration.is_limit),
                    )
                    for declaration in declared
                }
        return current


async def update_records(client: AsyncClient, namespace: str, written: Declared) -> Records:
    """Update the records of functions in one namespace.

    ``written`` maps each function to the queue settings that this worker has just stored.

    Return the records of those that this worker may configure, because it runs their current code version.
    """
    for _ in range(MAX_TRIES):
        current_functions, change = await _plan_updates(client, namespace, written)
        try:
            if change.doc_inserts or change.doc_changes:
                await client.modify(doc_inserts=change.doc_inserts, doc_changes=change.doc_changes)
        except DependencyError:
            # Another worker has written one of the records since it was read, so pause and try again.
            await asyncio.sleep(RETRY_PAUSE_S)
            continue
        except Overloaded as error:
            _log.warning("the records of %s will be stored later: %s", namespace, error)
        break
    # If the records are not written, the next periodic check tries again. The limits must not wait for that.
    return current_functions


async def _plan_updates(
    client: AsyncClient, namespace: str, written: Declared
) -> tuple[Records, Modification]:
    """Read the functions' records, and work out how to update them.

    Return a pair: the result for :func:`update_records`, and the modification that updates the records.
    """
    now_ms = await client.time()
    by_id = {record_id(declaration.key): declaration for declaration in written}
    docs = {doc.id: doc for doc in await client.docs.list(namespace, id=by_id)}
    current_functions = {}
    inserts = []
    changes = []
    for id_, declaration in by_id.items():
        doc = docs.get(id_)
        record = _decode_doc(doc)
        is_stub = declaration.record.external
        if is_stub and doc is not None and not record.external:
            continue
        rivals = record.versions if record.external == is_stub else None
        versions = (rivals or NO_VERSIONS).after_check(declaration.digest, now_ms)
        stored = record.stored | written[declaration]
        stored = {name: value for name, value in stored.items() if value is not None}
        record = replace(record, versions=versions, stored=stored)
        if versions.current == declaration.digest:
            record = current_functions[declaration] = declaration.replacing(record)
        value = msgspec.to_builtins(record)
        if doc is None:
            inserts.append(DocInsert(namespace, key=declaration.key, value=value, id=id_))
        elif record != _decode_doc(doc):
            unknown = _unknown_fields(doc.value, FunctionRecord)
            if isinstance(doc.value, dict):
                value["versions"] |= _unknown_fields(doc.value.get("versions"), CodeVersions)
            changes.append(doc.change(value=value | unknown))
    return current_functions, Modification(doc_inserts=inserts, doc_changes=changes)


def _unknown_fields(value: object, struct: type[msgspec.Struct]) -> dict[str, Any]:
    fields = value.items() if isinstance(value, dict) else ()
    return {name: field for name, field in fields if name not in struct.__struct_fields__}


def _decode_doc(doc: Doc | None) -> FunctionRecord:
    """Decode a function's record. If the doc is missing or invalid, return a record with default values."""
    with suppress(msgspec.ValidationError):  # other programs can write invalid docs
        if doc is not None:
            return msgspec.convert(doc.value, FunctionRecord)
    return FunctionRecord()


async def write_settings(client: AsyncClient, declared: Declared, held: set[str]) -> Declared:
    """Store the settings that the code declares, and return the newly stored or removed ones.

    Add a queue to ``held`` if there is no room for its limits, and otherwise remove it.

    ``declared`` maps each declaration to the settings that workers have stored for it. If an operator has changed
    one of these settings, the operator's value is kept. Settings that the code does not declare are kept too,
    unless ``Declaration.removes`` them. Both cases cause a warning.

    Raises:
        PermissionDenied: a function declares limits, but the client's access token does not allow reading or changing
            the queue settings.
    """
    try:
        rows = {row.pattern: row for row in await client.settings()}
    except PermissionDenied as error:
        if any(declaration.limits for declaration in declared):
            raise
        for declaration in declared:
            if (history_ms := declaration.record.history_ms) is not None:
                warn_about_retention(error, declaration.queue, history_ms)
        return {}
    written = {}
    for declaration in sorted(declared, key=lambda declaration: not declaration.is_limit):
        queue, stored = declaration.queue, declared[declaration]
        if declaration.limits.get("uses") in held:
            held.add(queue)
            continue
        if queue not in rows and any(row.uses == queue for row in rows.values()):
            held.discard(queue)  # a limit in use exists, so the token only may not read it
            continue
        members = [
            declaration.queue for declaration in declared if declaration.limits.get("uses") == queue
        ]
        try:
            changes = await _write_settings_of(client, declaration, stored, rows, members)
        except Overloaded as error:
            _log.warning("cannot store the limits of %s: %s", queue, error)
            held.add(queue)
            continue
        held.discard(queue)
        if stored | changes != stored:
            written[declaration] = changes
    return written


async def _write_settings_of(
    client: AsyncClient,
    declaration: Declaration,
    stored: dict[str, Any],
    rows: dict[str, Settings],
    members: list[str],
) -> dict[str, Any]:
    """Write the settings that have changed in the code, or that the queue does not have yet. Then remove the old ones.

    ``members`` are the queues that use the declaration, if it is a shared limit. Return the changes to ``stored``.
    """
    queue = declaration.queue
    current = _values_of(rows, queue)
    dropped = {name: stored[name] for name in stored if declaration.removes(name)}
    kept = {name: stored[name] for name in stored if name not in dropped}
    _warn_about_overrides(queue, kept, current)
    wanted = declaration.settings
    for name in kept.keys() & current.keys():
        del wanted[name]
    history_ms = wanted.pop("history_ms", None)
    if any(current.get(name) != value for name, value in wanted.items()):
        await _write_limits(client, queue, _as_keywords(wanted), members)
    if history_ms is not None and await write_retention(client, rows.values(), queue, history_ms):
        wanted["history_ms"] = history_ms
    remaining = await _remove_settings(client, queue, dropped, current)
    # Skip an ``external=True`` function, because the program that implements it may have stored other settings.
    if not declaration.record.external:
        _warn_about_extra_settings(declaration, remaining)
    return wanted | dict.fromkeys(dropped)


async def _remove_settings(
    client: AsyncClient, queue: str, dropped: dict[str, Any], current: dict[str, Any]
) -> dict[str, Any]:
    """Remove the settings that the code has dropped, unless an operator has changed them. Return those that remain."""
    if unchanged := {name: value for name, value in dropped.items() if current.get(name) == value}:
        removals: dict[str, Any] = dict.fromkeys(unchanged)
        with suppress(PermissionDenied):
            await client.configure(queue, **removals)
            _log.info("%s: removed %s, which its code no longer has", queue, _as_options(unchanged))
            return {name: value for name, value in current.items() if name not in unchanged}
    return current


def _values_of(rows: dict[str, Settings], queue: str) -> dict[str, Any]:
    """Return the settings of exactly this queue, by name."""
    row = rows.get(queue, Settings(pattern=queue))
    return {name: value for name, value in asdict(row).items() if value is not UNSET}


async def _write_limits(
    client: AsyncClient, queue: str, limits: dict[str, Any], members: list[str]
) -> None:
    try:
        await client.configure(queue, **limits)
    except PermissionDenied as error:
        raise PermissionDenied(_permission_hint(queue, limits, members), code=error.code) from error


def _warn_about_ignored_stub(function: JobDefinition) -> None:
    config = spec_of(function).config
    if config.is_external and (config.schedule or config.limits() or config.topics):
        _log.warning(
            "%s: the schedule, limits and topics of this stub are not stored, because other code declares the function."
            " If that code is gone, delete its record: raftq doc rm %s %s",
            function.queue,
            function.queue.rpartition("/")[0] + FUNCTIONS_SUFFIX,
            record_id(function.name),
        )


def _warn_about_overrides(queue: str, stored: dict[str, Any], current: dict[str, Any]) -> None:
    if in_code := {
        name: value for name, value in stored.items() if current.get(name, value) != value
    }:
        _log.warning(
            "%s keeps an operator's setting, which differs from its code: %s. To return to the code's: %s",
            queue,
            _as_options(_as_keywords({name: current[name] for name in in_code})),
            _set_command(queue, _as_keywords(in_code)),
        )


def _as_keywords(limits: dict[str, Any]) -> dict[str, Any]:
    """Return settings as the arguments of ``configure`` and of ``raftq queues set``."""
    return {
        name.removesuffix("_ms"): f"{value}ms" if name.endswith("_ms") else value
        for name, value in limits.items()
    }


def _warn_about_extra_settings(declaration: Declaration, current: dict[str, Any]) -> None:
    extra = {
        name.removesuffix("_ms"): reset
        for name, reset in _RESETS.items()
        if current.get(name, reset) != reset and name not in declaration.settings
    }
    if extra:
        text = (
            "%s has a setting that its code does not have. If older code has set it, remove it: %s"
        )
        _log.warning(text, declaration.queue, _set_command(declaration.queue, extra))


def _permission_hint(queue: str, limits: dict[str, Any], members: list[str]) -> str:
    commands = [
        _set_command(queue, limits),
        *[_set_command(member, {"uses": queue}) for member in members],
    ]
    return (
        f"the token of this worker may not set the limits of {queue}. Ask an administrator"
        f" to set them once: {' && '.join(commands)}. To see them, the worker needs the read permission"
    )


def _set_command(queue: str, limits: dict[str, Any]) -> str:
    return f"raftq queues set {queue} {_as_options(limits)}"


def _as_options(limits: dict[str, Any]) -> str:
    return " ".join(f"--{name.replace('_', '-')} {value}" for name, value in limits.items())

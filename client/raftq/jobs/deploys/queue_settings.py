"""Write the queue settings that code declares, and keep the changes of operators.

- A function's record lists the queue settings that workers have last written. If the queue has another value, an
  operator has set it. Workers leave that value alone until the value in the code changes.
- A record and a setting cannot be written atomically. So a worker removes the old value from the record, writes the
  setting, and then records the new value. After a crash in between, the setting is written again.
- A limit that the code has dropped stays in the record until a worker has removed it from the queue.
- A budget is stored before its limits, and a shared limit before the queues that use it.
"""

import logging
from contextlib import suppress
from typing import Any, Final

from msgspec import UNSET
from msgspec.structs import asdict

from raftq.client.async_client import AsyncClient
from raftq.errors import InvalidRequest, Overloaded, PermissionDenied
from raftq.jobs.deploys.declarations import BOUNDS, Declaration, SettingsInCode, shared_in
from raftq.jobs.history import warn_about_retention, write_retention
from raftq.safe_text.command_line import command_line, options_of
from raftq.wire.queue_settings import Settings

# The queue settings that a function's options can set. Each maps to the value that resets it in ``raftq queues set``.
_RESETS: Final = {
    **dict.fromkeys(BOUNDS, 0),
    "batch_size": 0,
    "uses": 0,
    "budgets": 0,
    "order": "priority",
    "history_ms": "inherit",
}

_log: Final = logging.getLogger("raftq.worker")


async def hold_without_limits(
    client: AsyncClient, outdated: list[Declaration], held: set[str]
) -> None:
    """Of the queues that other code configures, hold those that lack a value for a limit of this code.

    A shared limit only has to exist. Otherwise newer code that changes it would stop this worker's functions.
    """
    rows = {row.pattern: row for row in await client.settings()}
    for declaration in outdated:
        needed = {"shared"} if declaration.is_limit else declaration.limits.keys()
        if needed <= _values_of(rows, declaration.queue).keys():
            held.discard(declaration.queue)
        else:
            held.add(declaration.queue)


async def write_settings(
    client: AsyncClient, declared: SettingsInCode, held: set[str]
) -> SettingsInCode:
    """Store the settings that the code declares, and return the newly stored or removed ones.

    Add a queue to ``held`` if there is no room for its limits, and otherwise remove it.

    ``declared`` maps each declaration to the settings that workers have stored for it. If an operator has changed
    one of these settings, the operator's value is kept. Settings that the code does not declare are kept too,
    unless ``Declaration.removes`` them. Both cases cause a warning.

    Raises:
        PermissionDenied: a function declares limits, but the client's access token does not allow reading or changing
            the queue settings.
        InvalidRequest: a budget would get the name of a shared limit, or something else the name of a budget.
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
    _check_kinds(declared, rows)
    written = {}
    unreadable = _unreadable(declared, rows)
    for declaration in sorted(declared, key=lambda each: (not each.is_budget, not each.is_limit)):
        queue, stored = declaration.queue, declared[declaration]
        if not held.isdisjoint(shared_in(declaration.limits)):
            held.add(queue)
            continue
        if queue in unreadable:
            held.discard(queue)
            continue
        members = [member.queue for member in declared if member.limits.get("uses") == queue]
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


def _check_kinds(declared: SettingsInCode, rows: dict[str, Settings]) -> None:
    """Refuse to mix the rates of a budget, which count its unit, with rates that count starts."""
    for declaration in declared:
        name, row = declaration.queue, rows.get(declaration.queue)
        if row and row.shared and declaration.limits and bool(row.unit) != declaration.is_budget:
            kind = "budget" if row.unit else "shared limit"
            removal = command_line("raftq queues set", name, options="--clear")
            raise InvalidRequest(
                f"{name} is stored as a {kind}, but this code uses that name for something else: choose another name,"
                f" or remove the {kind} once nothing uses it: {removal}"
            )


def _unreadable(declared: SettingsInCode, rows: dict[str, Settings]) -> set[str]:
    """Return the limits and budgets that ``rows`` lacks although they are in use. The token only may not read them."""
    in_use = {name for row in rows.values() for name in (row.uses, *(row.budgets or ())) if name}
    for declaration in declared:
        if declaration.queue in in_use and declaration.queue not in rows:
            in_use.update(shared_in(declaration.limits))
    return in_use - rows.keys()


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
            _log.info("%s: removed %s, which its code no longer has", queue, _options_of(unchanged))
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


def _warn_about_overrides(queue: str, stored: dict[str, Any], current: dict[str, Any]) -> None:
    if in_code := {
        name: value for name, value in stored.items() if current.get(name, value) != value
    }:
        _log.warning(
            "%s keeps an operator's setting, which differs from its code: %s. To return to the code's: %s",
            queue,
            _options_of(_as_keywords({name: current[name] for name in in_code})),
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
    return command_line("raftq queues set", queue, options=_options_of(limits))


def _options_of(settings: dict[str, Any]) -> str:
    """Return settings as the options of ``raftq queues set``, which takes a list with commas."""
    return options_of(
        {
            name: ",".join(value) if isinstance(value, list) else value
            for name, value in settings.items()
        }
    )

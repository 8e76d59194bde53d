"""Write the limits of functions, such as ``running_max=``, and their ``order=`` into the settings of their queues."""

import logging
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

from msgspec import UNSET
from msgspec.structs import asdict

from raftq.client import AsyncClient
from raftq.errors import Denied
from raftq.wire.queue_settings import Settings

if TYPE_CHECKING:
    from raftq.jobs.functions import JobFunction

_LIMITS: Final[tuple[str, ...]] = ("running_max", "running_max_per_group", "rate", "rate_per_group")
_log: Final = logging.getLogger("raftq.worker")


async def write_limits(client: AsyncClient, functions: Iterable["JobFunction[..., Any]"]) -> None:
    """Store the limits and the order that the code sets for functions. Other settings of their queues stay as they are.

    A limit that only the queue has is kept, because an operator may have set it. The log says how to remove it.

    Raises:
        Denied: there is something to store, and the token may not read or change the settings.
    """
    wanted = {function.queue: limits_of(function) for function in functions}
    try:
        rows = {row.pattern: row for row in await client.settings()}
    except Denied:
        if any(wanted.values()):
            raise
        return  # nothing is to be stored, so only the warning about extra limits is lost
    for queue, limits in wanted.items():
        row = rows.get(queue, Settings(pattern=queue))
        current = {name: value for name, value in asdict(row).items() if value is not UNSET}
        del current["pattern"]
        _warn_about_extra_limits(queue, current, limits)
        if any(current.get(name) != value for name, value in limits.items()):
            try:
                await client.configure(queue, **limits)
            except Denied as error:
                raise Denied(_permission_hint(queue, limits), code=error.code) from error


def _warn_about_extra_limits(queue: str, current: dict[str, Any], in_code: dict[str, Any]) -> None:
    extra = {name: current[name] for name in _LIMITS if name in current and name not in in_code}
    if extra:
        _log.warning(
            "%s has a limit that its code does not have: %s. If older code has set it, remove it: raftq queues set %s %s",
            queue,
            _format_options(extra),
            queue,
            _format_options(dict.fromkeys(extra, 0)),  # 0 removes a limit
        )


def _permission_hint(queue: str, limits: dict[str, Any]) -> str:
    return (
        f"the token of this worker may not set the limits of {queue}. Ask an administrator to set them once:"
        f" raftq queues set {queue} {_format_options(limits)}. To see them, the worker needs the read right"
    )


def _format_options(limits: dict[str, Any]) -> str:
    """Format limits as command-line options."""
    return " ".join(f"--{name.replace('_', '-')} {value}" for name, value in limits.items())


def limits_of(function: "JobFunction[..., Any]") -> dict[str, Any]:
    """Return the limits and the order that the code sets for a function, as queue settings."""
    limits = {name: getattr(function.rules, name) for name in (*_LIMITS, "order")}
    return {name: value for name, value in limits.items() if value is not None}

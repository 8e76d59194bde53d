"""Look up host names, so that a slow resolver delays a connection, but does not prevent it.

While its first name server is down, glibc asks the second only after 5 s. That is longer than any connect timeout, so
an attempt that began its own lookup would never succeed. Instead, all attempts of a process share one lookup of a name,
which outlives them. An attempt waits for it only briefly:

- If an earlier lookup has ended recently, the attempt then uses that answer, as a resolver does under RFC 8767.
- Otherwise the attempt fails with :class:`SlowLookupError`, before any timeout could hide the cause. A retry gets the
  answer.

With a quick resolver, each connection has a fresh answer, so a node that has moved is found at once. A lookup that
never ends blocks only its own name.
"""

import asyncio
import math
import os
import socket
import threading
from concurrent.futures import Future
from contextlib import suppress
from functools import lru_cache
from ipaddress import ip_address
from typing import Any, Final

from raftq.system.real_clock import monotonic

# How long a lookup may take before attempts stop waiting for it. Both times are below the timeouts of the attempts.
SLOW_S: Final = 1.0
SLOW_WITH_ANSWER_S: Final = 0.25  # if there is a recent answer
MAX_ANSWER_AGE_S: Final = 30.0  # an older address may belong to another service by now
# How long a command waits for a slow lookup. Each search domain in resolv.conf can add 5 s.
MAX_LOOKUP_S: Final = 30.0
_MAX_NAMES: Final = 1_024


class NameLookupError(OSError):
    """A host name could not be resolved."""

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.strerror = message  # aiohttp copies only this and ``errno`` to its own exception


class SlowLookupError(NameLookupError):
    """The lookup of a host name has not ended yet. It continues, so a retry can succeed."""


async def look_up(host: str, port: int, *, wait_s: float | None = None) -> list[Any]:
    """Return the TCP addresses of a host, as ``socket.getaddrinfo`` does.

    A caller that cannot retry passes ``wait_s``, which replaces ``SLOW_S``.

    Raises:
        NameLookupError: the lookup has failed, or is slow.
    """
    try:
        ip_address(host)
    except ValueError:
        name = _name(os.getpid(), host, port)
        return await name.addresses(SLOW_S if wait_s is None else wait_s)
    return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)  # asks no resolver


class _Name:
    """The latest lookup of a name, and the latest answer. Event loops in several threads can share it."""

    def __init__(self, host: str, port: int) -> None:
        self._host, self._port = host, port
        self._lookup: Future[None] | None = None
        self._began_at = -math.inf
        self._answer: list[Any] | str = []  # the addresses, or why there are none
        self._answer_expires_at = -math.inf

    async def addresses(self, wait_s: float) -> list[Any]:
        if self._lookup is None or self._lookup.done():
            self._began_at = monotonic()
            self._lookup = self._start_lookup()
        if self._has_answer():
            wait_s = SLOW_WITH_ANSWER_S
        if (left_s := self._began_at + wait_s - monotonic()) > 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(left_s):
                    await asyncio.wrap_future(self._lookup)
        if not self._has_answer():
            raise SlowLookupError(
                f"the DNS lookup of {self._host} has not finished; check the name servers"
            )
        answer = self._answer
        if isinstance(answer, str):
            raise NameLookupError(f"the DNS lookup of {self._host} failed: {answer}")
        return answer

    def _has_answer(self) -> bool:
        return monotonic() < self._answer_expires_at

    def _start_lookup(self) -> Future[None]:
        lookup = Future[None]()
        lookup.set_running_or_notify_cancel()  # so that an attempt that gives up cannot cancel it
        # An executor's thread would delay the exit, and the application may keep all of them busy.
        thread = threading.Thread(target=self._run, args=[lookup], name="raftq-lookup", daemon=True)
        try:
            thread.start()
        except RuntimeError as error:  # such as at a container's limit on processes
            raise NameLookupError(f"the DNS lookup of {self._host} failed: {error}") from error
        return lookup

    def _run(self, lookup: Future[None]) -> None:
        try:
            self._answer = socket.getaddrinfo(self._host, self._port, type=socket.SOCK_STREAM)
        except Exception as error:  # noqa: BLE001 - such as UnicodeError, for an empty label
            self._answer = getattr(error, "strerror", None) or str(error)
        self._answer_expires_at = monotonic() + MAX_ANSWER_AGE_S
        lookup.set_result(None)


@lru_cache(_MAX_NAMES)
def _name(_pid: int, host: str, port: int) -> _Name:
    """Return this process's record of a name.

    A forked child has none of the threads that would end its parent's lookups, and uWSGI runs no fork hooks.
    """
    return _Name(host, port)

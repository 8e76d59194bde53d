"""A stand-in for a resolver whose first name server is down."""

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from raftq.system import name_lookup

THREAD_NAME = "raftq-lookup"


class SlowResolver:
    """Resolves each name in the domain ``test`` to ``address``, after ``delay_s`` or when ``answer`` is called."""

    def __init__(self, delay_s: float | None) -> None:
        self.address = "127.0.0.1"
        self._delay_s = delay_s
        self._getaddrinfo = socket.getaddrinfo
        self._threads_before = set(threading.enumerate())
        self.answered = threading.Event()

    def getaddrinfo(self, host: Any, *args: Any, **options: Any) -> list[Any]:
        if str(host).endswith(".test"):
            self.answered.wait(self._delay_s)
            if not self.address:
                raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
            host = self.address
        return self._getaddrinfo(host, *args, **options)

    def pending(self) -> list[threading.Thread]:
        """Return the threads of the lookups that have not ended."""
        threads = set(threading.enumerate()) - self._threads_before
        return [thread for thread in threads if thread.name == THREAD_NAME]

    def answer(self) -> None:
        """End the lookups that have begun. Later ones wait again."""
        self.answered.set()
        for thread in self.pending():
            thread.join()
        self.answered.clear()


@contextmanager
def slow_resolver(delay_s: float | None = None) -> Iterator[SlowResolver]:
    """Install a ``SlowResolver``, and let attempts give up on its lookups after a millisecond."""
    resolver = SlowResolver(delay_s)
    with (
        patch.object(socket, "getaddrinfo", resolver.getaddrinfo),
        patch.multiple(name_lookup, SLOW_S=0.001, SLOW_WITH_ANSWER_S=0.001),
    ):
        try:
            yield resolver
        finally:
            resolver.answer()
            resolver.answered.set()
            name_lookup._name.cache_clear()

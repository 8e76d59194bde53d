"""Show the progress of a long command, and let Ctrl-C stop it between two requests."""

import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftq.cli.invocation import Invocation

PROGRESS_S: Final = 2.0


class Progress:
    """Says on stderr how far a command is, every ``PROGRESS_S`` seconds. So a quick command says nothing."""

    def __init__(self, invocation: "Invocation") -> None:
        self._invocation, self._said_s = invocation, time.monotonic()
        self._is_interrupted = False

    def update(self, line: str) -> None:
        """Say ``line`` if it is time. Raises ``KeyboardInterrupt`` if one was deferred."""
        if self._is_interrupted:
            raise KeyboardInterrupt
        if time.monotonic() - self._said_s >= PROGRESS_S:
            self._said_s = time.monotonic()
            self._invocation.say(line)

    @contextmanager
    def deferring_interrupt(self) -> Iterator[None]:
        """Defer the first Ctrl-C to the next :meth:`update`, so that the command learns its last request's result."""
        previous = signal.getsignal(signal.SIGINT)
        if threading.current_thread() is not threading.main_thread() or not callable(previous):
            yield
            return

        def defer(*_: object) -> None:
            self._is_interrupted = True
            signal.signal(signal.SIGINT, previous)

        signal.signal(signal.SIGINT, defer)
        try:
            yield
        finally:
            signal.signal(signal.SIGINT, previous)

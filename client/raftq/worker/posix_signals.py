"""Handle the signals that stop a worker, and restore their default action in processes that tasks fork."""

import asyncio
import os
import signal
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from raftq.platforms import register_at_fork

SAME_REQUEST_S: Final = 1.0  # signals within this time count as one request to stop
_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
# The signals that are reset to their default action in a forked child, by the fork hooks at the end of this module.
_handled_signals: set[int] = {*_STOP_SIGNALS}
# Contains this process's id inside a ``with call_on_stop_signals(…)`` block. The fork hooks act only if the forking
# process is in this set. A boolean flag would not work, because a forked child would inherit it.
_pids_with_handlers: set[int] = set()


def debounced(on_signal: Callable[[], None], now_s: Callable[[], float]) -> Callable[[], None]:
    """Wrap ``on_signal`` so that signals within ``SAME_REQUEST_S`` of the first one count as one.

    One request to stop can arrive twice, because the ``timeout`` command and many launchers signal both a process and
    its group.
    """
    ignore_until_s = 0.0

    def on_each_signal() -> None:
        nonlocal ignore_until_s
        if now_s() >= ignore_until_s:
            ignore_until_s = now_s() + SAME_REQUEST_S
            on_signal()

    return on_each_signal


@contextmanager
def restoring_signal_handlers() -> Iterator[None]:
    """Restore the program's signal handlers on exit, because closing an event loop resets them to the defaults."""
    old_handlers = {number: signal.getsignal(number) for number in _STOP_SIGNALS}
    try:
        yield
    finally:
        if threading.current_thread() is threading.main_thread():
            for number, handler in old_handlers.items():
                if handler is not None:  # None: the handler was not installed from Python
                    signal.signal(number, handler)


@contextmanager
def call_on_stop_signals(on_signal: Callable[[], None]) -> Iterator[None]:
    """Make SIGTERM and SIGINT call ``on_signal``. Use this context manager only in the main thread.

    The signal handlers stay installed after the ``with`` block, until the running event loop closes.

    If a child process is forked inside the ``with`` block, SIGTERM and SIGINT have their default actions in that child.
    The same applies to the signals that were passed to ``install_signal_handlers``.
    """
    loop = asyncio.get_running_loop()
    on_each_signal = debounced(on_signal, loop.time)
    for number in _STOP_SIGNALS:
        loop.add_signal_handler(number, on_each_signal)
    _pids_with_handlers.add(os.getpid())
    try:
        yield
    finally:
        _pids_with_handlers.discard(os.getpid())


def install_signal_handlers(handlers: Mapping[int, Callable[[], object]]) -> None:
    """Install these signal handlers for the rest of the process. Call it in the main thread, before the worker runs."""
    for number in handlers:
        signal.signal(number, lambda received, _frame: handlers[received]())
    _handled_signals.update(handlers)
    # Unblock the signals. The parent process may have blocked them, so that none arrives before its handler exists.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, handlers)


# A forked child inherits the worker's signal handlers, so a signal for the child would wake the worker's event loop
# instead of terminating the child. These hooks reset the handlers in the child, and block the signals until that is
# done.


def _before_fork() -> None:
    if os.getpid() in _pids_with_handlers:
        signal.pthread_sigmask(signal.SIG_BLOCK, _handled_signals)


def _after_fork_in_parent() -> None:
    if os.getpid() in _pids_with_handlers:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _handled_signals)


def _after_fork_in_child() -> None:
    if os.getppid() in _pids_with_handlers:
        signal.set_wakeup_fd(-1)  # stop reporting signals to the parent's event loop
        for number in _handled_signals:
            signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _handled_signals)


register_at_fork(
    before=_before_fork,
    after_in_parent=_after_fork_in_parent,
    after_in_child=_after_fork_in_child,
)

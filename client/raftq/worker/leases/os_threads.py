"""Threads and locks of the operating system, even if gevent or eventlet has replaced Python's with greenlets."""

import _thread
import sys
import threading
from collections.abc import Callable
from typing import Any


def new_lock() -> _thread.LockType:
    """Return a lock that blocks its whole thread. A greenlet must not switch to another while it holds this lock."""
    lock: _thread.LockType = _original("allocate_lock")()
    return lock


def start_daemon(function: Callable[[], object], name: str) -> None:
    """Run a function in a daemon thread that no greenlet can block."""
    start = _original("start_new_thread")
    if start is _thread.start_new_thread:
        threading.Thread(target=function, name=name, daemon=True).start()
    else:
        start(function, ())


def _original(name: str) -> Any:
    gevent, eventlet = sys.modules.get("gevent.monkey"), sys.modules.get("eventlet.patcher")
    if eventlet is not None and eventlet.is_monkey_patched("thread"):
        return getattr(eventlet.original("_thread"), name)
    return getattr(_thread, name) if gevent is None else gevent.get_original("_thread", name)

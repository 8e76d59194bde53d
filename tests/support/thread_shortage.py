"""Refuse new threads, as the system does at a container's limit on processes."""

import threading
from contextlib import AbstractContextManager
from typing import NoReturn
from unittest.mock import patch


def refuse_thread(*_: object) -> NoReturn:
    """Raise what Python raises if it cannot start a thread."""
    raise RuntimeError("can't start new thread")


def no_new_threads() -> AbstractContextManager[object]:
    """Make ``Thread.start`` fail in the block."""
    return patch.object(threading.Thread, "start", refuse_thread)

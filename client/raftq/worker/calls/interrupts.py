"""Stop a user's function that runs in a thread, by raising an exception in that thread.

The exception is raised when the thread next runs Python code, so it cannot interrupt a blocking call into a C library.
It is raised only during the call of that function, never in code that the thread runs afterwards. Interrupting needs
CPython and ``ctypes``; without them, the function keeps running.
"""

import logging
import sys
import threading
from collections.abc import Callable
from typing import Any, Final

_NO_RESULT: Final = object()


class FunctionStopped(BaseException):
    """Raised inside a function that has to stop. A ``BaseException``, so that ``except Exception`` misses it."""


class InterruptibleCall:
    """One call of a function, made with ``run``. Another thread can stop it with ``interrupt``.

    ``interrupt`` sends at most one exception to the function's thread. The lock ``_gate`` keeps that exception from
    hitting code that runs after the call. ``interrupt`` sends only while it holds the lock. When the function has
    ended, ``run`` takes the lock and never releases it. ``run`` then discards the exception if it is still pending.
    """

    __slots__ = ("_gate", "_reason", "_thread", "was_caught")

    def __init__(self) -> None:
        self._gate = threading.Lock()
        self._reason: BaseException | None = None
        self._thread = 0  # the id of the thread; 0 until the call has begun
        # Whether the function caught the interrupting exception. This is valid only after ``run`` has ended.
        self.was_caught = False

    def run(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call the function and return its result, even if an interruption was requested just as it returned.

        If the function was interrupted, raise the reason given to ``interrupt``, with the function's traceback.
        """
        result: Any = _NO_RESULT
        traceback = None
        # The outer ``try`` is needed because ``FunctionStopped`` can also be raised inside the ``finally`` block.
        try:
            try:
                self._thread = threading.get_ident()
                if self._reason is None:
                    result = function(*args, **kwargs)
            finally:
                self._gate.acquire()
                if self._reason is not None:
                    _discard_pending(self._thread)
        except FunctionStopped as stopped:
            traceback = stopped.__traceback__
            self.was_caught = False
        if self._reason is not None:
            _release_log_handlers()
        if result is _NO_RESULT:
            # ``_reason`` is None if the function has raised ``FunctionStopped`` itself.
            reason = self._reason or FunctionStopped()
            self._reason = None  # avoids a reference cycle through the error's traceback
            try:
                raise reason.with_traceback(traceback) from None
            finally:
                # Break the reference cycle between this frame and the error, which keeps the function's locals alive.
                del reason, traceback
        return result

    def interrupt(self, reason: BaseException) -> None:
        """Stop the function if it is running, or keep it from starting. Repeated calls have no effect."""
        if self._reason is not None:
            return
        self._reason = reason
        if self._thread and self._gate.acquire(blocking=False):
            # Assume for now that the function will catch the exception. If it does not, ``run`` resets ``was_caught``.
            self.was_caught = _raise_in_thread(self._thread, FunctionStopped)
            self._gate.release()


def call_directly(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call a function without making it interruptible."""
    return function(*args, **kwargs)


def _discard_pending(thread: int) -> None:
    """Discard an exception that was sent to this thread but has not been raised yet.

    Sending a new exception replaces the pending one, so send one and catch it at once. Passing NULL to
    ``PyThreadState_SetAsyncExc`` would also clear the pending exception. But CPython 3.11 then keeps looking for the
    exception, and hangs in the next traced function.
    """
    try:  # noqa: SIM105 - the exception could be raised inside ``suppress``
        _raise_in_thread(thread, FunctionStopped)
    except FunctionStopped:
        pass


def _release_log_handlers() -> None:
    """Release the locks of log handlers that this thread still holds; otherwise other threads would block on them.

    ``logging`` acquires a handler's lock just before a ``try``. An exception between the two leaves the lock held.
    """
    for reference in [*logging._handlerList]:  # type: ignore[attr-defined] # nothing else lists them
        lock: Any = getattr(reference(), "lock", None)
        # Release only the locks that this thread owns. Skip locks other than RLock, which do not record their owner.
        while hasattr(lock, "_is_owned") and lock._is_owned():
            lock.release()


def _raise_in_thread(thread: int, exception: type[BaseException]) -> bool:
    """Make a thread raise an exception as soon as it runs Python code. Return whether this is supported."""
    if sys.implementation.name != "cpython":
        return False
    try:
        import ctypes  # noqa: PLC0415 - few workers ever need it
    except ImportError:  # this Python was built without ctypes
        return False
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(exception))
    return True

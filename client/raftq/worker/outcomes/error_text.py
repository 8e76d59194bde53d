"""Format a handler's exception for the field ``err`` of its task, and for the worker's log. Pure."""

import traceback
from types import TracebackType
from typing import Final

from raftq.worker.exceptions import Reject, RetryError

# Longer error texts are shortened by cutting out the middle. A node would accept 64 KiB, but the beginning and the end
# of a traceback are enough for debugging.
MAX_ERR_BYTES: Final = 16 * 1024


def format_error(error: BaseException) -> str:
    """Format an error with its traceback, for the task's ``err``.

    For a RetryError or Reject that has a message, return only that message.
    """
    head = headline(error)
    if own_message(error):
        return head
    try:
        stack = "".join(traceback.format_exception(type(error), error, frames_of(error))).strip()
    except Exception:  # noqa: BLE001 - ``traceback`` reads attributes of the user's classes, and of their causes
        stack = "".join(traceback.format_tb(frames_of(error))).strip() or head
    return truncate(head if stack == head else f"{head}\n\n{stack}")


def headline(error: BaseException) -> str:
    """Format an error without its traceback. For a RetryError or Reject with a message, return only that message."""
    try:
        text = own_message(error) or "".join(traceback.format_exception_only(error)).strip()
    except Exception:  # noqa: BLE001 - as in ``format_error``
        text = type(error).__qualname__
    return truncate(text)


def frames_of(error: BaseException) -> TracebackType | None:
    """Return the traceback of an error without the leading frames of raftq, which do not help to debug a handler."""
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_globals.get("__name__", "").startswith("raftq."):
        frames = frames.tb_next
    return frames


def own_message(error: BaseException) -> str:
    """Return the message that a handler has given its RetryError or Reject. Return "" for any other error."""
    try:
        return str(error) if isinstance(error, RetryError | Reject) else ""
    except Exception:  # noqa: BLE001 - the user's class may raise anything
        return ""


def truncate(text: str) -> str:
    """Keep the beginning and the end of a long text."""
    data = text.encode(errors="replace")
    if len(data) <= MAX_ERR_BYTES:
        return data.decode()
    half = MAX_ERR_BYTES // 2 - 8  # leave room for the marker in the middle
    return f"{data[:half].decode(errors='ignore')}\n[…]\n{data[-half:].decode(errors='ignore')}"

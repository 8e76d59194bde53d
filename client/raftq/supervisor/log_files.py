"""Reopen a worker's log files at SIGUSR2, after a tool such as logrotate has renamed them."""

import logging
from _thread import start_new_thread
from contextlib import suppress


def reopen_log_files_soon() -> None:
    """Run :func:`reopen_log_files` in a new thread. Safe to call from a signal handler.

    The signal may have interrupted a write to the log. ``threading.Thread`` is avoided, because its ``start`` waits for
    locks that the interrupted code may hold.
    """
    # Without a thread, the old files stay in use until the next signal.
    with suppress(RuntimeError):
        start_new_thread(reopen_log_files, ())


def reopen_log_files() -> None:
    """Close the files of all logging handlers. Each opens its file again, by name, with its next line."""
    loggers = [logging.getLogger(), *map(logging.getLogger, list(logging.root.manager.loggerDict))]
    for handler in {handler for logger in loggers for handler in logger.handlers}:
        if isinstance(handler, logging.FileHandler):
            handler.acquire()
            try:
                if handler.stream is not None:
                    handler.stream.close()
                    handler.stream = None
            finally:
                handler.release()

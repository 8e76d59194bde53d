"""Run blocking jobs, such as syncing a file, outside of the event loop: in the kernel or in a thread.

Where possible, the kernel syncs a file in the background with Linux native AIO (``IOCB_CMD_FDSYNC``). This is faster
than a thread, which needs the GIL before and after each sync and waits for it while the event loop is busy. With 60 µs
of work on the loop for each append of 300 bytes, a sync took 320 µs with the thread and 135 µs with AIO (medians). The
data is as safe as after ``fdatasync``, and errors are reported in the same way.
"""

import asyncio
import ctypes
import os
import platform
import sys
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from queue import SimpleQueue
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

from raftq_cluster import platforms
from raftq_cluster.backends.raft.storage.errors import sync_error
from raftq_cluster.backends.raft.storage.files import DiskFile, File

JOIN_TIMEOUT_S: Final = 10.0
"""How long ``close`` waits for the runner's thread to end.

The timeout does not apply to an AIO sync: that cannot be cancelled, so ``close`` waits until it completes.
"""


class _AioCalls(NamedTuple):
    """The numbers of the AIO system calls. They are called by number, because the C library has no wrappers."""

    io_setup: int
    io_destroy: int
    io_getevents: int
    io_submit: int


_AIO_CALLS: Final = {
    ("Linux", "x86_64"): _AioCalls(206, 207, 208, 209),
    ("Linux", "aarch64"): _AioCalls(0, 1, 4, 2),
}
# The value 1 as an 8-byte integer, the unit in which an eventfd is written and read.
_EVENT: Final = (1).to_bytes(8, sys.byteorder)
_IOCB_CMD_FDSYNC: Final = 3  # the AIO opcode for ``fdatasync``
# The AIO flag that makes the kernel signal a request's completion on the eventfd ``result_fd``.
_IOCB_FLAG_RESFD: Final = 1
# The size of the kernel's AIO queue. A small queue is enough, because only one sync runs at a time.
_MAX_IN_FLIGHT: Final = 4

InThread: TypeAlias = Callable[[Callable[[], Any]], Awaitable[Any]]
"""Runs a blocking function without blocking the event loop, like ``asyncio.to_thread``."""
Job: TypeAlias = Callable[[], None]
Done: TypeAlias = Callable[[Exception | None], None]


class Runner(Protocol):
    """Runs blocking jobs. Jobs may be reordered, so wait for a job's ``done`` callback before submitting the next."""

    def submit(self, job: Job, done: Done, only_file: File | None = None) -> None:
        """Run ``job``, and then call ``done`` with the job's exception, or with None on success.

        ``done`` is called on the thread that owns this runner.

        Pass ``only_file`` if the job does nothing but call ``sync_data`` on that file. The runner may then have the
        kernel sync the file instead of calling ``job``.
        """
        ...

    def close(self) -> None:
        """Finish the submitted jobs without calling their callbacks. Idempotent. Do not submit jobs afterwards."""
        ...


class ThreadRunner:
    """Runs jobs in a thread of its own, in order, and reports to the event loop through an eventfd.

    On systems without eventfd it uses ``call_soon_threadsafe``, which takes about 30 µs longer.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        name: str,
        *,
        join_timeout_s: float = JOIN_TIMEOUT_S,
    ) -> None:
        self._loop = loop
        self._join_timeout_s = join_timeout_s
        self._jobs: SimpleQueue[tuple[Job, Done] | None] = SimpleQueue()
        self._finished: deque[tuple[Done, Exception | None]] = deque()
        self._is_closed = False
        self._eventfd = platforms.open_eventfd()
        if self._eventfd is not None:
            loop.add_reader(self._eventfd, self._run_callbacks)
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)
        self._thread.start()

    def submit(self, job: Job, done: Done, only_file: File | None = None) -> None:
        del only_file
        self._jobs.put((job, done))

    def _work(self) -> None:
        while (item := self._jobs.get()) is not None:
            job, done = item
            try:
                job()
            except Exception as error:  # noqa: BLE001  # every error is passed to ``done``
                self._finished.append((done, error))
            else:
                self._finished.append((done, None))
            self._wake()

    def _wake(self) -> None:
        if self._eventfd is not None:
            os.write(self._eventfd, _EVENT)
        else:
            # RuntimeError means that the loop is closed. Ignore it, because no callback can run any more.
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._run_callbacks)

    def _run_callbacks(self) -> None:
        if self._eventfd is not None:
            os.read(self._eventfd, len(_EVENT))
        while self._finished and not self._is_closed:
            done, error = self._finished.popleft()
            done(error)

    def close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        self._jobs.put(None)
        self._thread.join(self._join_timeout_s)
        if self._eventfd is not None:
            self._loop.remove_reader(self._eventfd)
            # If the join timed out, leave the eventfd open, because the thread will still write to it.
            if not self._thread.is_alive():
                os.close(self._eventfd)


class _Iocb(ctypes.Structure):
    """``struct iocb`` of ``linux/aio_abi.h``, little-endian."""

    _fields_ = (
        ("data", ctypes.c_uint64),
        ("key", ctypes.c_uint32),
        ("rw_flags", ctypes.c_int32),
        ("opcode", ctypes.c_uint16),
        ("priority", ctypes.c_int16),
        ("fd", ctypes.c_uint32),
        ("buffer", ctypes.c_uint64),
        ("bytes", ctypes.c_uint64),
        ("offset", ctypes.c_int64),
        ("reserved", ctypes.c_uint64),
        ("flags", ctypes.c_uint32),
        ("result_fd", ctypes.c_uint32),
    )


class _Event(ctypes.Structure):
    """``struct io_event``."""

    _fields_ = (
        ("data", ctypes.c_uint64),
        ("iocb", ctypes.c_uint64),
        ("result", ctypes.c_int64),
        ("result2", ctypes.c_int64),
    )


class AioSyncQueue:
    """A queue of syncs in the kernel, made by ``open``. ``descriptor`` becomes readable when a sync is complete."""

    def __init__(self, context: Any, calls: _AioCalls, eventfd: int) -> None:
        self._syscall = ctypes.CDLL(None).syscall
        self._context = context  # the kernel's handle of the queue
        self._calls = calls
        self.descriptor = eventfd
        # Allocate one AIO request and one completion event here, and reuse them in the system calls of every sync.
        self._iocb = _Iocb(
            opcode=_IOCB_CMD_FDSYNC, flags=_IOCB_FLAG_RESFD, result_fd=self.descriptor
        )
        self._iocb_list = (ctypes.POINTER(_Iocb) * 1)(ctypes.pointer(self._iocb))
        self._event = _Event()
        self._event_pointer = ctypes.byref(self._event)
        self._one = ctypes.c_long(1)

    @classmethod
    def open(cls) -> "AioSyncQueue | None":
        """Create an AIO queue, or return None if AIO is not available."""
        calls = _AIO_CALLS.get((platform.system(), platform.machine()))
        if calls is None or (eventfd := platforms.open_eventfd()) is None:
            return None
        context = ctypes.c_ulong(0)
        syscall = ctypes.CDLL(None).syscall
        if syscall(calls.io_setup, _MAX_IN_FLIGHT, ctypes.byref(context)) != 0:
            os.close(eventfd)
            return None
        return cls(context, calls, eventfd)

    def begin(self, fd: int) -> bool:
        """Start a sync of ``fd``. Return False, with no effect, if the kernel rejects the request."""
        self._iocb.fd = fd
        count: int = self._syscall(self._calls.io_submit, self._context, self._one, self._iocb_list)
        return count == 1

    def end(self) -> int | None:
        """Return the errno of a completed sync (0 for success), or None if no sync has completed."""
        try:
            os.read(self.descriptor, len(_EVENT))
        except BlockingIOError:
            return None
        min_events = max_events = self._one
        completed = self._syscall(
            self._calls.io_getevents,
            self._context,
            min_events,
            max_events,
            self._event_pointer,
            None,
        )
        # The kernel reports an error as a negative errno.
        return -int(self._event.result) if completed == 1 else None

    def close(self) -> None:
        """Wait for running syncs, and destroy the queue."""
        self._syscall(self._calls.io_destroy, self._context)
        os.close(self.descriptor)


class AioRunner(ThreadRunner):
    """Syncs single files with kernel AIO, and runs all other jobs in a thread."""

    def __init__(self, loop: asyncio.AbstractEventLoop, name: str, syncs: AioSyncQueue) -> None:
        super().__init__(loop, name)
        self._syncs = syncs
        self._syncing: tuple[DiskFile, Done] | None = None
        loop.add_reader(syncs.descriptor, self._on_done)

    def submit(self, job: Job, done: Done, only_file: File | None = None) -> None:
        is_free = self._syncing is None  # always true if the caller submits one job at a time
        if is_free and isinstance(only_file, DiskFile) and self._syncs.begin(only_file.fileno()):
            self._syncing = (only_file, done)
        else:
            super().submit(job, done)

    def _on_done(self) -> None:
        error_number = self._syncs.end()
        if error_number is None or self._syncing is None:
            return
        (file, done), self._syncing = self._syncing, None
        error = OSError(error_number, os.strerror(error_number)) if error_number else None
        done(None if error is None else sync_error(error, file.path))

    def close(self) -> None:
        if not self._is_closed:
            self._loop.remove_reader(self._syncs.descriptor)
            self._syncs.close()
        super().close()


def best_runner(loop: asyncio.AbstractEventLoop, name: str) -> ThreadRunner:
    """Return an ``AioRunner`` if this machine supports AIO, otherwise a ``ThreadRunner``."""
    syncs = AioSyncQueue.open()
    return ThreadRunner(loop, name) if syncs is None else AioRunner(loop, name, syncs)

"""Share a worker's claims and the deadlines of its running functions with its supervisor process.

A function that blocks the event loop or holds the GIL keeps its worker from enforcing any timeout, and from reporting
the problem. So that the supervisor can step in, the worker keeps two tables in shared memory.

The first table has a row for each running function that has a timeout. The worker also records which of these functions
the event loop is executing, so the supervisor can tell which one blocks the loop. An asyncio task counts as part of the
function that created it. Nothing records which function holds the GIL, so the supervisor knows that only if the worker
runs just one function.

The second table has a row for each claimed task. The supervisor uses it in two cases:

- If the worker dies, the supervisor passes the rows to another worker, because only workers know the retry policies. If
  no worker is left, the leases expire.
- If the worker is too busy to renew its leases, the supervisor renews them, using the worker's ``Login``.
"""

import asyncio
import mmap
import os
import struct
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

from msgspec import DecodeError, msgpack

from raftq.model.tasks import Task
from raftq.transport.credentials import Credentials

# The number of rows in each of the two shared tables: running functions, and claims. This allows about four per task at
# the maximum concurrency of 1,000. If a table is full, the supervisor does not see further functions or claims.
MAX_ROWS: Final = 4_096
# A function's row holds its monotonic deadline (0 if the row is free), whether it runs in a thread, and its task and
# timeout (a ``Limit``).
_ROW: Final = struct.Struct("d?247p")
# A claim's row, with the fields of ``Claim``. In a free row, the task id is empty.
_CLAIM_ROW: Final = struct.Struct("?65pqqq")
# The memory begins with a header of 32-bit numbers, which have these indexes. Then come the worker's ``Login``, the
# ``Death`` record of another worker, the rows of claims, and the rows of functions.
_EXECUTING, _DEATH_BYTES, _IS_CROWDED, _LOGIN_BYTES, _WAS_BUSY, _SLOTS, _STEPS = range(7)
_LOGIN_AT: Final = 28
_DEATH_AT: Final = 2**17
_CLAIMS_AT: Final = _DEATH_AT + 2 * MAX_ROWS * _ROW.size
_ROWS_AT: Final = _CLAIMS_AT + MAX_ROWS * _CLAIM_ROW.size
SIZE_BYTES: Final = _ROWS_AT + MAX_ROWS * _ROW.size


class Limit(NamedTuple):
    """The timeout of a running function.

    ``task_id`` is the task that the function works on, and ``claims`` is that task's claim count. If the function is a
    workflow step, ``step`` is a text of up to 100 bytes that identifies the attempt.
    """

    task_id: str
    claims: int
    timeout_s: float
    kind: Literal["handler", "step", "body"] = "handler"
    step: str = ""


class Claim(NamedTuple):
    """A claimed task as the supervisor sees it: whether its handler has started, and its fields when it was claimed."""

    has_started: bool
    task_id: str
    created: int
    claims: int
    expired_leases: int

    def is_current(self, task: Task, claimant: str) -> bool:
        """Return whether ``claimant`` still holds ``task`` under this claim.

        That is not so if the task was claimed again, or if a new task has reused its id.
        """
        return (task.created, task.claims, task.claimant) == (self.created, self.claims, claimant)


class Login(NamedTuple):
    """What a supervisor needs to renew a worker's leases. Without ``urls``, it cannot renew them."""

    claimant: str = ""
    lease_s: float = 0
    urls: tuple[str, ...] = ()
    credentials: Credentials | None = None


class Death(NamedTuple):
    """The record of a dead worker, with the tasks that it had claimed.

    If the worker was killed because a function exceeded its timeout, ``overrun`` describes that timeout.
    """

    cause: str
    claimant: str
    claims: list[Claim]
    overrun: Limit | None


@dataclass(slots=True)
class _Watch:
    # The index of a running function's row in the shared memory. 0 if no row was free, or the function has ended.
    row: int


_current_watch: Final = ContextVar[_Watch | None]("raftq_watch", default=None)


class SharedState:
    """The memory that a worker shares with its supervisor.

    ``descriptor`` is the file to map. With -1, anonymous memory is used instead.
    """

    def __init__(self, descriptor: int = -1) -> None:
        self._memory = memoryview(mmap.mmap(descriptor, SIZE_BYTES))
        self._header = self._memory[:_LOGIN_AT].cast("I")
        self._free_rows = list(range(MAX_ROWS - 1, 0, -1))
        self._free_claim_rows = self._free_rows.copy()

    @property
    def is_crowded(self) -> bool:
        """Whether the supervisor is at its process limit.

        If this worker then stops claiming tasks, the supervisor has no room for an extra worker to take its place.
        """
        return bool(self._header[_IS_CROWDED])

    @is_crowded.setter
    def is_crowded(self, value: bool) -> None:
        self._header[_IS_CROWDED] = value

    @property
    def was_busy(self) -> bool:
        """Whether the supervisor has found the worker unresponsive because of a busy function (see ``is_busy``).

        The supervisor sets this flag, and the worker clears it.
        """
        return bool(self._header[_WAS_BUSY])

    @was_busy.setter
    def was_busy(self, value: bool) -> None:
        self._header[_WAS_BUSY] = value

    def is_executing(self) -> bool:
        """Return whether the event loop is executing a function that has a deadline."""
        return bool(self._header[_EXECUTING])

    def set_used_slots(self, count: int) -> None:
        """Note how many tasks or batches occupy the worker. Call this before their functions start."""
        self._header[_SLOTS] = count

    def add_steps(self, count: int) -> None:
        """Add ``count`` to the number of running workflow steps.

        ``count`` is negative when steps end. Steps are counted apart from tasks, because one workflow can run several
        at once.
        """
        self._header[_STEPS] += count

    def is_alone(self) -> bool:
        """Return whether at most one job, batch call or step is running, with or without a timeout."""
        return self._header[_SLOTS] <= 1 and self._header[_STEPS] <= 1

    def is_busy(self, now: float) -> bool:
        """Return whether the supervisor should renew this worker's leases while the worker is unresponsive.

        The worker must be running just one function, in a thread, with a timeout that has not yet expired. The worker's
        ``Login`` must also have URLs.
        """
        if not (self.is_alone() and self.login.urls):
            return False
        rows = _ROW.iter_unpack(self._memory[_ROWS_AT:])
        return any(in_thread and now <= deadline for deadline, in_thread, _ in rows)

    def overdue_on_loop(self, now: float) -> Limit | None:
        """Return the limit of the function that the event loop is executing, if it is past its deadline."""
        row = self._header[_EXECUTING]
        return self._overdue(range(row, row + 1), now) if row else None

    def overdue_alone(self, now: float) -> Limit | None:
        """If the worker runs just one function, and that function is past its deadline, return its ``Limit``."""
        return self._overdue(range(1, MAX_ROWS), now) if self.is_alone() else None

    def _overdue(self, rows: range, now: float) -> Limit | None:
        memory = self._memory[_ROWS_AT:][rows.start * _ROW.size : rows.stop * _ROW.size]
        for deadline, _, limit in _ROW.iter_unpack(memory):
            if 0 < deadline < now:
                # Skip a row that cannot be decoded, which happens if the worker is rewriting it at this moment.
                with suppress(DecodeError):
                    return msgpack.decode(limit, type=Limit)
        return None

    @property
    def login(self) -> Login:
        """The claimant name, lease length and connection details of this worker. Set before its first claim."""
        data = self._memory[_LOGIN_AT : _LOGIN_AT + self._header[_LOGIN_BYTES]]
        return msgpack.decode(data, type=Login) if data else Login()

    @login.setter
    def login(self, login: Login) -> None:
        # A certificate may be given as a Path, which msgpack cannot encode, so convert paths to strings.
        data = msgpack.encode(login, enc_hook=os.fspath)
        self._memory[_LOGIN_AT : _LOGIN_AT + len(data)] = data
        self._header[_LOGIN_BYTES] = len(data)

    def add_claim(self, task: Task) -> int:
        """Store a claim whose handler has not started. Return the index of its row, or 0 if no row is free."""
        row = self._free_claim_rows.pop() if self._free_claim_rows else 0
        fields = False, task.id.encode(), task.created, task.claims, task.expired_leases
        _CLAIM_ROW.pack_into(self._memory, _CLAIMS_AT + row * _CLAIM_ROW.size, *fields)
        return row

    def start_claim(self, row: int) -> None:
        """Mark the claim in ``row`` as started: the worker is starting the task's handler."""
        self._memory[_CLAIMS_AT + row * _CLAIM_ROW.size] = True

    def remove_claim(self, row: int) -> None:
        """Remove a claim. ``row`` is the index that :meth:`add_claim` returned for it."""
        if row:
            # Set the length of the task id to 0, which marks the row as free.
            self._memory[_CLAIMS_AT + row * _CLAIM_ROW.size + 1] = 0
            self._free_claim_rows.append(row)

    def claims(self) -> list[Claim]:
        """Return the worker's claims."""
        rows = _CLAIM_ROW.iter_unpack(self._memory[_CLAIMS_AT + _CLAIM_ROW.size : _ROWS_AT])
        return [Claim(started, id_.decode(), *rest) for started, id_, *rest in rows if id_]

    def death(self, cause: str, overrun: Limit | None = None) -> Death:
        """Return the record of this worker's death, with the claims that it has left behind."""
        return Death(cause, self.login.claimant, self.claims(), overrun)

    def give_death(self, deaths: list[Death]) -> None:
        """Pass the first dead worker's record in ``deaths`` to this worker, which handles the tasks left behind.

        The record is removed from the list. Nothing happens if this worker has not yet read the previous record.
        """
        if deaths and not self._header[_DEATH_BYTES]:
            data = msgpack.encode(deaths.pop(0))
            self._memory[_DEATH_AT : _DEATH_AT + len(data)] = data
            self._header[_DEATH_BYTES] = len(data)

    def take_death(self) -> Death | None:
        """Return and clear the record of a dead worker that the supervisor has passed to this worker, if any."""
        if not (size := self._header[_DEATH_BYTES]):
            return None
        death = msgpack.decode(self._memory[_DEATH_AT : _DEATH_AT + size], type=Death)
        self._header[_DEATH_BYTES] = 0
        return death

    def install(self, loop: asyncio.AbstractEventLoop) -> None:
        """Install a task factory that links each asyncio task to the function that created it.

        If such a task blocks the event loop, the supervisor can then apply that function's timeout. Tasks are linked
        only to functions that have a timeout.
        """

        def new_task(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> Any:
            context = options.get("context")
            watch = _current_watch.get() if context is None else context.get(_current_watch)
            return asyncio.Task(_Marked(self, watch, work) if watch else work, loop=loop, **options)

        loop.set_task_factory(new_task)

    def call_in_thread(
        self, limit: Limit, function: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        """Call a function in the current thread, and show its deadline to the supervisor.

        This is for threads other than the event loop's.
        """
        with self._watching(limit, in_thread=True):
            return function(*args, **kwargs)

    def call_on_loop(self, limit: Limit, function: Callable[..., Any], *args: Any) -> Any:
        """Call a workflow function in the event loop, and show its deadline to the supervisor.

        During the call, the function counts as a running step.
        """
        self.add_steps(1)
        try:
            with self._watching(limit) as watch:
                return self.execute(watch, function, *args)
        finally:
            self.add_steps(-1)

    async def call_async(self, limit: Limit, function: Callable[..., Any], *args: Any) -> Any:
        """Await an ``async def`` function, and show its deadline to the supervisor."""
        with self._watching(limit) as watch:
            _current_watch.set(watch)
            return await _Marked(self, watch, function(*args))

    def execute(self, watch: _Watch, function: Callable[..., Any], *args: Any) -> Any:
        """Call ``function``, and meanwhile show the supervisor that the event loop is executing code for ``watch``."""
        outer, self._header[_EXECUTING] = self._header[_EXECUTING], watch.row
        try:
            return function(*args)
        finally:
            self._header[_EXECUTING] = outer

    @contextmanager
    def _watching(self, limit: Limit, *, in_thread: bool = False) -> Iterator[_Watch]:
        try:
            row = self._free_rows.pop()
        except IndexError:
            row = 0
        watch = _Watch(row)
        at = _ROWS_AT + row * _ROW.size
        deadline = time.monotonic() + limit.timeout_s
        _ROW.pack_into(self._memory, at, deadline, in_thread, msgpack.encode(limit))
        try:
            yield watch
        finally:
            watch.row = 0
            _ROW.pack_into(self._memory, at, 0, False, b"")
            self._free_rows += [row] if row else []


class _Marked(Coroutine[Any, Any, Any]):
    """Wraps a coroutine, so that the supervisor can see whenever the event loop is executing that coroutine."""

    def __init__(self, shared: SharedState, watch: _Watch, work: Coroutine[Any, Any, Any]) -> None:
        self._execute = shared.execute
        self._watch = watch
        self._work = work

    def send(self, value: Any = None) -> Any:
        return self._execute(self._watch, self._work.send, value)

    __next__ = send

    def throw(self, *error: Any) -> Any:
        return self._execute(self._watch, self._work.throw, *error)

    def close(self) -> None:
        self._work.close()

    def __await__(self) -> Any:
        return self

    # Forward other attributes to the wrapped coroutine, because asyncio and anyio inspect a task's coroutine.
    def __getattr__(self, name: str) -> Any:
        return getattr(self._work, name)

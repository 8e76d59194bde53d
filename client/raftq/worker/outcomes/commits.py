"""Send the commits of a worker.

The commits of tasks that end while a request is in flight are merged into the next request. If the response takes more
than a few milliseconds, the next request is sent anyway. So on a slow network, several requests are in flight at once.

If a merged request is refused, each commit is sent separately, so that no task fails because of another task. Some
commits are never merged, because merging could change their outcome: those that write docs, depend on other tasks, post
to an inbox, or insert a task with a key.

Large requests are queued and sent in the background (``UploadQueue.upload``), so small requests can overtake them.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import fields, replace
from operator import attrgetter
from typing import Any, Final

from msgspec import UNSET

from raftq.client.async_client import MAX_PARTS, AsyncClient
from raftq.errors import OutcomeUnknown, Overloaded, RaftqError, TooLarge
from raftq.model.tasks import Change, Delete, Modification, Target, Task
from raftq.transport.api import UPLOAD_MODE, WAITS_FOR_CAPACITY, UploadMode, UploadNeeded
from raftq.transport.backoff import Backoff
from raftq.transport.clock import Clock
from raftq.worker.leases.leases import LeaseKeeper
from raftq.worker.outcomes.completions import Operations, with_versions
from raftq.worker.stats import WorkerStats

# The maximum number of commits in one request. The higher limit ``MAX_PARTS`` applies instead if each commit only
# deletes its task, without storing a result.
MAX_MERGED_COMMITS: Final = 200
MAX_MERGED_BYTES: Final = 4 * 2**20
MAX_IN_FLIGHT: Final = 16  # the maximum number of concurrent merged requests
# The minimum gap between two requests is this time, multiplied by the number of requests in flight. Without this
# spacing, a burst of small requests would use up ``MAX_IN_FLIGHT``, and later commits would have to wait.
SPACING_S: Final = 0.002
RETRY: Final = Backoff(0.1, 5.0)  # the backoff between retries of a commit
# If a queue is full, a commit is retried for this fraction of the remaining lease. A third ensures that the retries end
# before the lease expires, even if the last backoff delay doubles the total time.
FULL_QUEUE_LEASE_FRACTION: Final = 1 / 3
_MERGEABLE: Final = ("inserts", "changes", "deletes", "appends", "trims", "emits")
_FIELDS: Final = [field.name for field in fields(Modification)]
_OMITTED_RESULT: Final = {"omitted": "the result exceeds the node's limit for a request"}
_all_fields = attrgetter(*_FIELDS)
_unmergeable_fields = attrgetter(*[name for name in _FIELDS if name not in _MERGEABLE])

_log = logging.getLogger("raftq.worker")


class _Commit:
    """The arguments of one call of ``Committer.submit``."""

    __slots__ = ("lease_ends_s", "on_outcome", "operations")

    def __init__(
        self,
        operations: Operations,
        on_outcome: Callable[[Exception | None], None],
        lease_ends_s: float,
    ) -> None:
        self.operations = operations
        self.on_outcome = on_outcome
        self.lease_ends_s = lease_ends_s


class Committer:
    """Commits modifications. It retries a commit until its outcome is known, and never applies it twice.

    A large commit takes time to transfer. If ``leases`` is given, the commit's tasks get longer leases that outlast the
    transfer.
    """

    def __init__(
        self,
        client: AsyncClient,
        clock: Clock,
        stats: WorkerStats,
        leases: LeaseKeeper | None = None,
    ) -> None:
        self._leases = leases
        self._client = client
        self._clock = clock
        self._stats = stats
        self._waiting: list[_Commit] = []
        self._is_scheduled = False  # whether ``_send_waiting`` is about to take a batch
        # One set for each request in flight. If the request appends to a workflow's journal, the set has that
        # workflow's id.
        self._in_flight: list[set[str]] = []
        # Like ``_in_flight``, but for large requests, including those that still wait to be sent.
        self._uploads: list[set[str]] = []
        self._sent_s = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._running: set[asyncio.Task[None]] = set()

    def submit(
        self,
        operations: Operations,
        on_outcome: Callable[[Exception | None], None],
        lease_ends_s: float = math.inf,
    ) -> None:
        """Queue a modification for commit. It may be merged with others that are waiting.

        ``on_outcome`` is called later in the event loop: with None on success, or with the error if the commit has
        definitely failed. While a queue is full, the commit is retried for a third of the time until ``lease_ends_s``.
        """
        commit = _Commit(operations, on_outcome, lease_ends_s)
        if isinstance(operations, Modification) and not _is_mergeable(operations):
            self._spawn(self._send([commit]))
            return
        self._waiting.append(commit)
        if self._timer is None:
            self._schedule()

    def submit_waiting(
        self,
        operations: Modification,
        on_outcome: Callable[[Exception | None], None],
        wait_s: float,
    ) -> None:
        """Like :meth:`submit`, but retry for ``wait_s`` while a queue or the cluster's storage is full."""
        until_s = self._clock.monotonic() + wait_s / FULL_QUEUE_LEASE_FRACTION
        self.submit(operations, on_outcome, until_s)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        running = asyncio.create_task(work)
        self._running.add(running)
        running.add_done_callback(self._running.discard)

    def _schedule(self) -> None:
        """Start sending the waiting commits, or set a timer if it is too early. Called again after each request."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._is_scheduled or not self._waiting or len(self._in_flight) >= MAX_IN_FLIGHT:
            return
        gap_s = SPACING_S * len(self._in_flight)
        if gap_s and (left_s := self._sent_s + gap_s - self._clock.monotonic()) > 0:
            self._timer = asyncio.get_running_loop().call_later(max(left_s, 0.001), self._schedule)
        else:
            self._is_scheduled = True
            self._spawn(self._send_waiting())

    async def _send_waiting(self) -> None:
        """Send one batch of the waiting commits."""
        # Yield, so that the worker's next claim can share a socket write with this request.
        await asyncio.sleep(0)
        self._is_scheduled = False
        batch = self._waiting[:MAX_PARTS]
        parts = [
            commit.operations for commit in batch if isinstance(commit.operations, Modification)
        ]
        # A change to a workflow must not overtake an append to its journal, so hold the batch back while such an append
        # is in flight. This happens when an interrupted workflow is released before its last append is stored.
        if self._in_flight and _changes_any(parts, self._in_flight):
            return
        if len(batch) > MAX_MERGED_COMMITS and any(
            type(commit.operations) is not Target for commit in batch
        ):
            batch = batch[:MAX_MERGED_COMMITS]
        del self._waiting[: len(batch)]
        # The appends may come from the application's handler and are not validated yet, so they may lack ``id``.
        appended = {getattr(append, "id", "") for part in parts for append in part.appends}
        self._in_flight.append(appended)
        self._sent_s = self._clock.monotonic()
        self._schedule()
        try:
            await self._send(batch)
        finally:
            self._in_flight.remove(appended)
        self._schedule()

    async def _send(self, commits: Sequence[_Commit]) -> None:
        """Send commits in one request, without waiting for retries.

        Retries run in the background, so that they do not hold up later commits. If a commit was refused because a
        queue is full, those later commits may be the ones that free space in the queue.
        """
        modification = _merge(commits)
        if self._uploads and _changes_any([modification], self._uploads):
            # A commit changes a workflow for which a large journal append is still pending. The commit must arrive
            # after that append. Large requests are sent in order, so treat each commit as a large request.
            error: Exception | None = UploadNeeded(len(commits) * MAX_MERGED_BYTES)
        else:
            error = await self._send_once(modification, "", "raise" if self._leases else "wait")
        if not isinstance(error, UploadNeeded):
            self._conclude(commits, modification, error)
        elif error.size_bytes > MAX_MERGED_BYTES and len(commits) > 1:
            count = max(1, len(commits) * MAX_MERGED_BYTES // error.size_bytes)
            starts = range(0, len(commits), count)
            await asyncio.gather(*[self._send(commits[at : at + count]) for at in starts])
        else:
            self._uploads.append(
                appended := {getattr(append, "id", "") for append in modification.appends}
            )
            self._spawn(self._upload(commits, error.size_bytes, appended))

    async def _upload(
        self, commits: Sequence[_Commit], size_bytes: int, appended: set[str]
    ) -> None:
        """Extend the leases of the commits' tasks, and then send the commits once, as one large request.

        Extending a lease changes its task's version, so the commits are updated to the new versions.
        """
        assert self._leases is not None
        modification = _merge(commits)
        began_s = self._clock.monotonic()
        named = {(part.id, part.version) for part in (*modification.changes, *modification.deletes)}
        was_cancelled = {
            lease: lease.is_cancelled
            for lease in self._leases.table
            if (lease.task.id, lease.task.version) in named and not lease.is_idle()
        }

        async def send() -> None:
            # Extending the leases has changed the tasks' versions, so put the new versions into the commits. If a task
            # was cancelled meanwhile, leave the old version in its commit. The node then refuses that commit as
            # outdated.
            versions = {
                lease.task.id: lease.task.version
                for lease in was_cancelled
                if lease.is_cancelled == was_cancelled[lease]
            }
            for commit in commits:
                commit.operations = with_versions(commit.operations, versions)
                commit.lease_ends_s += self._clock.monotonic() - began_s
            renewed = _merge(commits)
            error = await self._send_once(renewed, "", "wait")
            self._uploads.remove(appended)
            self._conclude(commits, renewed, error)

        await self._leases.uploads.upload(list(was_cancelled), size_bytes, send)

    def _conclude(
        self, commits: Sequence[_Commit], modification: Modification, error: Exception | None
    ) -> None:
        if error is None:
            _report(commits, None)
        else:
            self._spawn(self._retry(commits, modification, error))

    async def _retry(
        self, commits: Sequence[_Commit], modification: Modification, error: Exception
    ) -> None:
        """Retry a failed request, and report its outcome.

        The first case that applies decides what happens:

        1. The request may have been applied, because one of its attempts had an unknown outcome. Retry it with the same
           idempotency key, until it succeeds or fails with a permanent error.
        2. The request combines several commits. Send each commit separately.
        3. The error is temporary. Retry the request. If a queue is full, give up at ``full_queue_deadline_s``.
        4. The request is too large. Send it without its log lines. If it has none, omit the results of the jobs that it
           deletes.
        5. In any other case, report the error.
        """
        # The idempotency key. Once an attempt has an unknown outcome, all further attempts reuse that attempt's key.
        key = ""
        tries = 0
        is_merged = len(commits) > 1
        now_s = self._clock.monotonic()
        full_queue_deadline_s = (
            now_s + (commits[0].lease_ends_s - now_s) * FULL_QUEUE_LEASE_FRACTION
        )
        while isinstance(error, OutcomeUnknown) or (
            (key or not is_merged) and _is_retryable(error)
        ):
            is_full = isinstance(error, Overloaded) and error.code == "store_full"
            if is_full and not key and self._clock.monotonic() >= full_queue_deadline_s:
                break
            if isinstance(error, OutcomeUnknown):
                key = error.idempotency_key
            self._stats.commit_retries += 1
            _log.warning("the commit of %d tasks failed, retrying: %s", len(commits), error)
            await self._clock.sleep(RETRY.delay_s(tries))
            tries += 1
            failure = await self._send_once(modification, key, "wait")
            if failure is None:
                _report(commits, None)
                return
            error = failure
        if is_merged:
            await asyncio.gather(*[self._send([commit]) for commit in commits])
        elif isinstance(error, TooLarge) and (smaller := _smaller(modification)):
            commits[0].operations = smaller
            await self._send(commits)
        else:
            _report(commits, error)

    async def _send_once(
        self, modification: Modification, key: str, mode: UploadMode
    ) -> Exception | None:
        """Send one request, with a new idempotency key if ``key`` is empty. Return the error, or None on success."""
        arguments = dict(zip(_FIELDS, _all_fields(modification), strict=True))
        # Make the client raise at once if the cluster's storage is full. Waiting for space would delay other commits.
        token = WAITS_FOR_CAPACITY.set(False)
        mode_token = UPLOAD_MODE.set(mode)
        try:
            await self._client.modify(**arguments, idempotency_key=key)
        except Exception as error:  # noqa: BLE001 - every error is passed to the commit's callback
            return error
        finally:
            WAITS_FOR_CAPACITY.reset(token)
            UPLOAD_MODE.reset(mode_token)
        return None


def _changes_any(modifications: Sequence[Modification], appended: Sequence[set[str]]) -> bool:
    """Return whether the modifications change a task whose id is in one of the sets."""
    changed = {change.id for each in modifications for change in each.changes}
    return any(changed & ids for ids in appended)


def _is_mergeable(modification: Modification) -> bool:
    # Use ``getattr``, because the user's handler may have passed any object as an insert. Validation comes later.
    has_keys = any(getattr(insert, "key", "") for insert in modification.inserts)
    return not (has_keys or any(_unmergeable_fields(modification)))


def _is_retryable(error: Exception) -> bool:
    return isinstance(error, RaftqError) and error.retryable


def _smaller(modification: Modification) -> Modification | None:
    """Return a smaller form of a modification that was too large, or None if nothing can be left out.

    Remove the modification's log lines. If it has none, replace each job result (``Delete.result``) by a short note.
    """
    if any(getattr(part, "log", "") for part in (*modification.changes, *modification.deletes)):
        changes = [
            replace(change, log="") if isinstance(change, Change) else change
            for change in modification.changes
        ]
        bare = [
            delete._replace(log="") if isinstance(delete, Delete) else delete
            for delete in modification.deletes
        ]
        return replace(modification, changes=changes, deletes=bare)
    deletes = [
        delete._replace(result=_OMITTED_RESULT)
        if isinstance(delete, Delete) and delete.result is not UNSET
        else delete
        for delete in modification.deletes
    ]
    return None if deletes == list(modification.deletes) else replace(modification, deletes=deletes)


def _merge(commits: Sequence[_Commit]) -> Modification:
    """Return one modification with the operations of all commits."""
    if len(commits) == 1 and isinstance(commits[0].operations, Modification):
        return commits[0].operations
    deletes: list[Task | Target | Delete] = []
    modifications: list[Modification] = []
    for commit in commits:
        operations = commit.operations
        if isinstance(operations, Modification):
            modifications.append(operations)
        else:
            deletes.append(operations)  # the usual commit: a bare task to delete
    if not modifications:
        return Modification(deletes=deletes)
    merged: dict[str, list[Any]] = {
        name: [part for each in modifications for part in getattr(each, name)] for name in _FIELDS
    }
    merged["deletes"] += deletes
    return Modification(**merged)


def _report(commits: Sequence[_Commit], error: Exception | None) -> None:
    for commit in commits:
        commit.on_outcome(error)

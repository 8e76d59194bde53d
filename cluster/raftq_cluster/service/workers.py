"""Track the workers that poll this node: their names, their queues, and when they last asked for tasks.

A worker is a client that makes waiting claims (long polls). A ``Wait`` closes when it gets a task, times
out or is cancelled. A client cancels a wait with the verb ``forget``, or by losing its connection. The worker
has ended only if its last open wait was cancelled, because after a task or a timeout it will probably claim again.

A raftq worker without a free slot still shows that it is alive: it waits with a claim for 0 tasks. Other busy clients
make no claims, so only the tasks that they hold show that they are alive.

A worker asks for as many tasks as it has free slots. So it has slots to spare if its claims have to wait, or get fewer
tasks than they ask for. An open claim alone proves nothing: a fully used worker has one whenever a task has just ended.

Nodes exchange their lists of workers. Each node also relays the ended workers of the other nodes, because a node
loses its own list when it restarts.

If there are too many workers to track or list, the least recently active are dropped. The node reports a warning if it
has dropped a worker that is still running.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import accumulate, chain
from typing import Final

from raftq.wire.worker_names import is_process
from raftq_cluster.backends.status import WorkerStatus
from raftq_cluster.core.operations import ANONYMOUS
from raftq_cluster.service.lru import Lru

# The most workers that a node tracks. It is above the default ``max_connections``, so that all connected workers
# normally fit.
MAX_WORKERS: Final = 5_000
# A node lists at most this many ended workers. The limit includes the workers that other nodes have reported.
MAX_ENDED: Final = 1_000
# A worker whose claims list more queue names than this counts proportionally more towards ``MAX_WORKERS``. With twice
# as many names, it counts as two workers.
_NAMES_PER_WORKER: Final = 200
QUIET_MS: Final = 3_600_000  # a worker that has made no claim for an hour is not listed
ENDED_MS: Final = 86_400_000  # a worker that has ended is listed for a day
EXCHANGE_INTERVAL_MS: Final = 1_000  # how often nodes exchange their lists of workers
# How many of a worker's latest claims are remembered. One is not enough, because a Celery worker has several claims
# waiting at once.
MAX_CLAIMS: Final = 8
# The most queue names that the list of workers may contain. It is limited because the list is sent to the other nodes
# every second. If several workers poll the same set of queues, these names count only once.
MAX_NAMES: Final = 5_000
# If the list of workers is full and a running worker is dropped from it, the node shows a warning for this long. The
# dropped worker will claim again within this time, which renews the warning if the list is still full.
WARNING_MS: Final = 60_000
NEXT_CLAIM_MS: Final = 1_000  # a worker with free slots claims again within this time


class Wait:
    """A claim that waits for tasks, or has waited."""

    __slots__ = ("closed_ms", "follows_unfilled", "has_waited", "is_busy", "is_short", "queues")

    def __init__(self, queues: tuple[str, ...], *, is_busy: bool) -> None:
        self.queues = queues
        self.has_waited = False  # whether it found no task at first
        self.is_short = False  # whether it got some tasks, but fewer than it asked for
        self.follows_unfilled = False  # whether either was true of the worker's previous claim
        # True for a keep-alive: a claim for 0 tasks, with which a worker without a free slot shows that it is alive.
        self.is_busy = is_busy
        self.closed_ms: int | None = None  # None while the wait is open


class _Worker:
    """What this node knows about one worker."""

    __slots__ = ("ended_ms", "since_ms", "waits")

    def __init__(self, since_ms: int) -> None:
        self.since_ms = since_ms  # when it was first seen
        self.waits: list[Wait] = []  # newest first
        self.ended_ms = 0  # 0 if it has not ended

    def has_free_slots(self, now_ms: int) -> bool:
        """Infer from the worker's latest claim whether it has slots to spare."""
        wait = next((wait for wait in self.waits if not wait.is_busy), None)
        if wait is None:
            return False
        if wait.closed_ms is None:
            return wait.has_waited or wait.follows_unfilled
        return wait.is_short and now_ms - wait.closed_ms < NEXT_CLAIM_MS


class Workers:
    """Tracks the workers that poll this node.

    ``now_ms`` returns the log time. ``remote_workers`` returns the workers that other nodes have reported.
    """

    def __init__(
        self, now_ms: Callable[[], int], remote_workers: Callable[[], Iterable[WorkerStatus]]
    ) -> None:
        self._now_ms = now_ms
        self._remote_workers = remote_workers
        # The workers, by tenant and name.
        self._known = Lru[tuple[str, str], _Worker](MAX_WORKERS * _NAMES_PER_WORKER)
        # A cache of when other nodes first saw each worker, by the worker's name.
        self._since_elsewhere: dict[str, int] = {}
        self._refreshed_ms = 0  # when ``_since_elsewhere`` was last rebuilt
        self._incomplete_until_ms = 0

    def begin(self, name: str, queues: tuple[str, ...], *, is_busy: bool, tenant: str) -> Wait:
        """Record that a worker begins to wait. Set ``closed_ms`` of the result when the wait closes.

        The new wait replaces the worker's earlier wait for the same queues. That holds even if the earlier wait is
        still open, because it may be left over from a dead connection.

        A busy worker's keep-alive claim (``is_busy``) and a real claim are tracked separately. The worker counts as
        ended only when both have closed.
        """
        worker = self._known.entries.get((tenant, name))
        if worker is None or worker.ended_ms:
            worker = _Worker(self._first_seen_ms(name, worker))
        wait = Wait(queues, is_busy=is_busy)
        waits, names = [wait], len(queues)
        for old in worker.waits:
            if old.queues == queues and old.is_busy == is_busy:
                wait.follows_unfilled = old.has_waited or old.is_short
            elif len(waits) < MAX_CLAIMS:
                waits.append(old)
                names += len(old.queues)
        worker.waits = waits
        weight = max(_NAMES_PER_WORKER, names)
        for evicted in self._known.put((tenant, name), worker, weight).values():
            if any(old.closed_ms is None for old in evicted.waits):
                self._incomplete_until_ms = self._now_ms() + WARNING_MS
        return wait

    def _first_seen_ms(self, name: str, previous: _Worker | None) -> int:
        """Return when a worker was first seen. This time is not reset when a process reconnects to any node."""
        now_ms = self._now_ms()
        if not is_process(name):
            # This name is not unique to one process, so an earlier worker with the same name may be unrelated. Treat
            # the worker as new.
            return now_ms
        # Scan the other nodes' workers at most once per interval, because thousands of workers can connect at once.
        if now_ms - self._refreshed_ms >= EXCHANGE_INTERVAL_MS:
            self._refreshed_ms = now_ms
            self._since_elsewhere = {status.name: status.since for status in self._remote_workers()}
        since_here_ms = previous.since_ms if previous else now_ms
        return min(now_ms, since_here_ms, self._since_elsewhere.get(name, now_ms))

    def note_cancelled(self, name: str, wait: Wait, tenant: str) -> None:
        """Record that a worker has cancelled a waiting claim. If no other claim waits, mark the worker as ended."""
        worker = self._known.entries.get((tenant, name))
        if worker is None or wait not in worker.waits:
            return
        now_ms = self._now_ms()
        wait.closed_ms = now_ms
        if all(other.closed_ms is not None for other in worker.waits):
            worker.ended_ms = now_ms

    def statuses(self) -> list[WorkerStatus]:
        """Return this node's workers, most recently active first, followed by the ended workers of other nodes."""
        cutoff_ms = self._now_ms() - ENDED_MS
        ended = [status for status in self._remote_workers() if status.ended_at > cutoff_ms]
        # Remove duplicates, because each node also relays the ended workers of all other nodes.
        listed = dict.fromkeys([*self._local_statuses(), *ended])
        by_end = sorted(
            (status for status in listed if status.ended_at), key=lambda status: status.ended_at
        )
        for status in by_end[:-MAX_ENDED]:
            del listed[status]
        sets = dict.fromkeys(status.queues for status in listed)
        totals = zip(sets, accumulate(map(len, sets)), strict=True)
        if dropped := {queues for queues, names in totals if names > MAX_NAMES}:
            if any(status.queues in dropped and not status.ended_at for status in listed):
                self._incomplete_until_ms = self._now_ms() + WARNING_MS
            return [status for status in listed if status.queues not in dropped]
        return list(listed)

    def warnings(self) -> Iterator[str]:
        """Yield a warning if running workers were recently dropped from the list of workers, because it was full."""
        if self._now_ms() < self._incomplete_until_ms:
            yield f"the list of workers is incomplete: a node lists {MAX_WORKERS} workers and {MAX_NAMES} queues"

    def _local_statuses(self) -> Iterator[WorkerStatus]:
        now_ms = self._now_ms()
        for (_, name), worker in reversed(self._known.entries.items()):
            cutoff_ms = now_ms - (ENDED_MS if worker.ended_ms else QUIET_MS)
            recent = [wait for wait in worker.waits if (wait.closed_ms or now_ms) >= cutoff_ms]
            if recent:
                # A claim that is still waiting shows that its worker is alive now, so use the current time for it.
                asked_ms = max(wait.closed_ms or now_ms for wait in recent)
                queues = tuple(dict.fromkeys(chain.from_iterable(wait.queues for wait in recent)))
                yield WorkerStatus(
                    name=name or ANONYMOUS,
                    since=worker.since_ms,
                    last_seen_at=asked_ms,
                    queues=queues,
                    ended_at=worker.ended_ms,
                    has_free_slots=not worker.ended_ms and worker.has_free_slots(now_ms),
                )


def without_outdated(workers: list[tuple[str, WorkerStatus]]) -> list[tuple[str, WorkerStatus]]:
    """Resolve conflicts among ``(node, worker)`` pairs that list the same process as both running and ended.

    The most recent observation wins.
    """
    ended: dict[str, WorkerStatus] = {}
    for _, worker in sorted(workers, key=lambda pair: pair[1].ended_at):
        if worker.ended_at and is_process(worker.name):
            ended[worker.name] = worker
    returned = {
        worker.name
        for _, worker in workers
        if worker.name in ended
        and not worker.ended_at
        and worker.last_seen_at >= ended[worker.name].ended_at
    }
    return [
        (node, worker)
        for node, worker in workers
        if worker.name not in ended
        or (not worker.ended_at if worker.name in returned else worker is ended[worker.name])
    ]

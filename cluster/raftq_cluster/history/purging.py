"""Remove what is left of deleted records from all files of a node.

A deletion takes rows out of the tables. Their bytes are still in unused parts of the database, and the tasks that they
describe are in the log, perhaps in a snapshot, and in value files. So after a deletion the node purges all of these.

The snapshot of that purge still has the idempotency records of the last minutes, with the ids, keys
and groups of deleted tasks. So a second purge follows when those records have expired.

Nothing durable says that a purge is done: a node purges after each start, for as long as a deletion is in force.
So a crash, a copied file or a recovered directory cannot make it skip one.
"""

import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from raftq_cluster.backends.api import Backend, BackendError
from raftq_cluster.backends.sinks import submitted
from raftq_cluster.core.operations import Tick
from raftq_cluster.core.outcomes import NotDone, Refused
from raftq_cluster.core.tables.idempotency import MAX_EXPIRED, WINDOW_MS
from raftq_cluster.history import store
from raftq_cluster.history.database import Database

# From the end of one purge to the start of the next. Any team can delete records, and a purge costs all teams.
PURGE_PAUSE_S: Final = 600.0
OVERDUE_S: Final = 1_800.0  # a deletion that is not purged after this time causes a warning
_REMAIN: Final = "erased records remain in this node's files"
_log: Final = logging.getLogger(__name__)


class Purging:
    """Decides when a node purges its files. ``monotonic`` is a clock in seconds."""

    def __init__(
        self, backend: Backend, database: Database, monotonic: Callable[[], float] = time.monotonic
    ) -> None:
        self._backend = backend
        self._database = database
        self._monotonic = monotonic
        self._not_before_s = monotonic()
        self._repeat_at_s = math.inf  # when the second purge is due
        self._seen_s: dict[str, float] = {}  # when this node has learned of each deletion
        self._failure = ""
        self.purged: dict[str, int] = {}
        """The deletions that the last purge has covered, with the numbers of records that they had deleted."""

    def note_deletions(self, ids: Iterable[str]) -> None:
        """Record which deletions are in force, for :meth:`warnings`."""
        now_s = self._monotonic()
        self._seen_s = {id_: self._seen_s.get(id_, now_s) for id_ in ids}

    async def purge_if_due(self) -> None:
        """Purge the files if a deletion removed records since the last time, or has expired with its search text."""
        if self._monotonic() < self._not_before_s:
            return
        done = await self._database.read(store.completed_deletions())
        began_s = self._monotonic()
        is_new, is_repeat = done != self.purged, began_s >= self._repeat_at_s
        if not (is_new or is_repeat):
            return
        try:
            if is_repeat:
                await self._expire_idempotency_records()
            await self._database.purge()
            await self._backend.purge()
        except BackendError as error:
            self._failure = error.detail
            _log.warning("%s: %s", _REMAIN, error.detail)
        else:
            self.purged, self._failure = done, ""
            self._repeat_at_s = began_s + WINDOW_MS / 1_000 if is_new and done else math.inf
            _log.info("purged erased records from the files in %.0f s", self._monotonic() - began_s)
        finally:
            self._not_before_s = self._monotonic() + PURGE_PAUSE_S

    async def _expire_idempotency_records(self) -> None:
        """Only a log entry deletes expired records, and an idle cluster writes none."""
        for _ in range(self._backend.load().keys // MAX_EXPIRED + 1):
            _, (outcome,) = await submitted(self._backend.submit, [Tick()])
            if isinstance(outcome, Refused | NotDone):
                raise BackendError(outcome.code, outcome.detail)

    def warnings(self) -> Iterator[str]:
        """Yield a warning if the last purge has failed, or one is overdue."""
        oldest_s = self._monotonic() - OVERDUE_S
        if self._failure:
            yield f"{_REMAIN}: {self._failure}"
        elif any(at_s < oldest_s and id_ not in self.purged for id_, at_s in self._seen_s.items()):
            yield f"{_REMAIN}: the purge is slow, or waits for disk space, an export or a lagging node"

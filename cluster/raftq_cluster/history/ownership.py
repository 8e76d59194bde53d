"""Keep a node from using the history of another cluster, whose positions are those of another log."""

from collections.abc import Callable

from msgspec.structs import replace

from raftq_cluster.backends.api import BackendError
from raftq_cluster.history import store
from raftq_cluster.history.database import Database, SqlGenerator, T


class OwnedDatabase:
    """A ``Database`` that refuses the tables of another cluster. The first write adopts new tables.

    Every transaction checks this, because an operator can restore PostgreSQL's tables while the nodes run.
    ``cluster_id`` is called when the id is first needed.
    """

    def __init__(self, database: Database, cluster_id: Callable[[], str]) -> None:
        self._database = database
        self._get_cluster_id = cluster_id
        self._cluster_id = ""
        self.refusal = ""
        """Why the last generator was refused, with the remedy; "" if it was not."""
        self.compact = database.compact
        self.purge = database.purge
        self.close = database.close

    @property
    def used_bytes(self) -> int:
        return self._database.used_bytes

    async def read(self, generator: SqlGenerator[T]) -> T:
        return await self._database.read(self._checked(generator, self._own_id(), adopts=False))

    async def write(self, generator: SqlGenerator[T]) -> T:
        return await self._database.write(self._checked(generator, self._own_id(), adopts=True))

    def _own_id(self) -> str:
        self._cluster_id = self._cluster_id or self._get_cluster_id()
        return self._cluster_id

    def _checked(
        self, generator: SqlGenerator[T], cluster_id: str, *, adopts: bool
    ) -> SqlGenerator[T]:
        coverage = yield from store.coverage()
        if coverage.cluster not in ("", cluster_id):
            self.refusal = (
                f"the job history belongs to the cluster {coverage.cluster}, not to {cluster_id}: to take its records"
                " over, run raftqd history backup FILE, and then raftqd history restore FILE"
            )
            raise BackendError("internal", self.refusal)  # a retry cannot help
        self.refusal = ""
        if adopts and not coverage.cluster:
            yield from store.set_coverage(replace(coverage, cluster=cluster_id))
        return (yield from generator)

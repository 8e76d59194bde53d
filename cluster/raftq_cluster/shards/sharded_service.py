"""The service that the servers of a node get if there are several shards. It routes each request to its shards.

Such a node has two services. ``own``, a plain ``Service``, works on this node's shard only. The ``Router`` and the
``ShardServer`` use it for requests that have reached their shard. ``ShardedService`` is in front of it:

- Operations go to the ``Router``, and claims that wait in several shards to ``CrossShardWait``.
- Verbs that only read go to the ``VerbRouter``, which ``verbs.call`` finds in the attribute ``shards``.
- The dialects read with queries instead of verbs. ``read`` sends those to the shards.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace

from raftq_cluster.backends.api import ReadRequest, ReadResult, Sink, Status
from raftq_cluster.core import queries
from raftq_cluster.core.operations import Claim, Operation
from raftq_cluster.core.outcomes import Claimed, Outcome
from raftq_cluster.service.quotas import NO_TOKEN
from raftq_cluster.service.service import Service
from raftq_cluster.shards.merging import merge_rows
from raftq_cluster.shards.placement import known_shards
from raftq_cluster.shards.router import Router
from raftq_cluster.shards.scatter_gather import gather_responses, has_all
from raftq_cluster.shards.server import ShardServer
from raftq_cluster.shards.verb_router import VerbRouter
from raftq_cluster.shards.waiting_claims import CrossShardWait


class ShardedService(Service):
    """Has the state of ``own``, such as its waiters and limits, but overrides the methods that must choose a shard.

    The two objects share one ``__dict__``, so whatever ``Service`` stores is the same in both. Wrapping ``own`` would
    not do, because inherited methods such as ``run`` must call the ``submit`` of this class.
    """

    # The only attributes that are not shared. List each new attribute of this class here, or ``own`` gets it too.
    __slots__ = ("_router", "_server", "shards")

    def __init__(self, own: Service, router: Router, server: ShardServer) -> None:
        self.__dict__ = own.__dict__
        self._router = router
        self._server = server
        self.shards = VerbRouter(router, server)

    def submit(self, operations: Sequence[Operation], sink: Sink) -> None:
        self._router.submit(operations, sink)

    def claim(
        self,
        claim: Claim,
        wait_ms: int,
        sink: Sink,
        tenant: str = NO_TOKEN,
        *,
        only_watches: bool = False,
    ) -> Callable[..., None]:
        """Let a claim wait in the shard of its queues, or in several shards."""
        # A stopping node refuses the claim. A claim that only watches for new tasks watches this node's shard.
        if self._stopping or only_watches:
            return super().claim(claim, wait_ms, sink, tenant, only_watches=only_watches)
        if shard := known_shards(self._router.locator, [claim])[0]:  # "" if it needs several shards
            sink = self._router.sink_for(shard, sink)  # tells the locator where the tasks are
            return self._router.shard(shard).claim(claim, wait_ms, sink, tenant)
        return CrossShardWait(self._router, claim, wait_ms, sink, tenant).cancel

    def give_back(self, claim: Claim, outcome: Outcome) -> None:
        if isinstance(outcome, Claimed) and outcome.tasks:
            # The locator remembers in which other shard it has seen a task. Any other task is in this node's shard.
            shard = self._router.locator.seen.get(outcome.tasks[0].id, self._router.file.own)
            self._router.shard(shard).give_back(claim, outcome)

    def cluster(self) -> Status:
        """Return the status with the shards and the default shard's cluster id, so that clients retry at any node."""
        file, status = self._router.file, super().cluster()
        cluster_id = self._router.shard(file.default_shard).status().cluster_id
        return replace(status, cluster_id=cluster_id, shard=file.own, shards=file.owned())

    def drain(self) -> None:
        super().drain()
        self._router.end_waits()
        self._server.drain()

    async def read(
        self, query: ReadRequest, *, stale: bool = False, tenant: str = NO_TOKEN
    ) -> ReadResult:
        """Run a dialect's query on the shards that it concerns, and merge the rows."""
        file = self._router.file
        shards: Collection[str]
        ids: Sequence[str] = ()
        if isinstance(query, queries.Tasks):
            # A queue has two shards while it is moved from one to the other (see ``prefix_moves``).
            shards = file.owners(query.queue) if query.queue else file.shards
            ids = query.ids
        elif isinstance(query, queries.Docs):  # docs are in one shard: in a move, the old one
            shards = [file.old_owner(query.namespace)]
        elif isinstance(query, queries.Queues | queries.Namespaces):
            shards = file.matching(query.names, query.prefixes)
        else:
            return await super().read(query, stale=stale, tenant=tenant)
        if list(shards) == [file.own]:
            return await super().read(query, stale=stale, tenant=tenant)
        # ``tenant`` cannot be sent to another shard, so all shards count this read as one without a token.
        # A query by ids ends as soon as all are found. Any other query waits for all shards.
        responses = await gather_responses(
            {shard: self._router.shard(shard).read(query, stale=stale) for shard in shards},
            is_partial=stale,
            is_enough=lambda results: has_all(ids, (response.value for response in results)),
        )
        lists = [response.value for response in responses.values()]
        rows = merge_rows(query, lists) if len(shards) > 1 else lists[0]
        # Each shard has its own log, so no log index fits merged rows. They get that of the first shard.
        return ReadResult(next(iter(responses.values())).index, rows[: query.limit])

"""The service of a node that knows other shards. Operations go to the router, and reads to the shards that can answer.

Each shard runs the whole verb of a read itself, with the rights of the client's token, because only that shard knows its
events and workers.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import replace
from typing import Any, cast

from raftq.wire.formats import Format
from raftq_cluster.backends.api import FIRST_PAGE, Answer, Question, Sink, Status
from raftq_cluster.core import queries
from raftq_cluster.core.operations import Claim, Operation
from raftq_cluster.core.outcomes import Claimed, Outcome
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.authorization import AuthorizedService
from raftq_cluster.service.facade import Service
from raftq_cluster.service.shares import NO_TOKEN
from raftq_cluster.service.verbs import OperationVerb, QueryVerb, Result, Verb, call
from raftq_cluster.shards.gathering import answers_of, has_all, merge_lists, merge_replies
from raftq_cluster.shards.router import Router
from raftq_cluster.shards.serving import ShardServer
from raftq_cluster.shards.waiting import WaitInShards
from raftq_cluster.shards.wire import SINGLE_ITEM_VERBS, VERBS


class ShardedService(Service):
    """Shares its state with ``own``, the service of this node's shard, but routes each request to the right shard."""

    # Attributes in slots are not in ``__dict__``, so ``own`` does not get them.

    __slots__ = ("_router", "_server", "shards", "split")

    def __init__(self, own: Service, router: Router, server: ShardServer) -> None:
        self.__dict__ = own.__dict__  # the state is the same: only the methods below differ
        self._router = router
        self._server = server
        self.shards = self  # ``split`` and ``ask`` are the interface ``Shards``
        self.split = router.split

    def submit(self, operations: Sequence[Operation], sink: Sink) -> None:
        self._router.submit(operations, sink)

    def claim(
        self,
        claim: Claim,
        wait_ms: int,
        sink: Sink,
        owner: str = NO_TOKEN,
        *,
        only_watches: bool = False,
    ) -> Callable[..., None]:
        if self._stopping or only_watches:  # it is refused, or concerns only this shard
            return super().claim(claim, wait_ms, sink, owner, only_watches=only_watches)
        if home := self._router.locator.homes([claim])[0]:
            sink = self._router.sink_for(home, sink)
            return self._router.at(home).claim(claim, wait_ms, sink, owner)
        return WaitInShards(self._router, claim, wait_ms, sink, owner).cancel

    def give_back(self, claim: Claim, outcome: Outcome) -> None:
        if isinstance(outcome, Claimed) and outcome.tasks:
            home = self._router.locator.seen.get(outcome.tasks[0].id, self._router.file.own)
            self._router.at(home).give_back(claim, outcome)

    def cluster(self) -> Status:
        """Add the shards. All nodes report the default shard's cluster id, because clients retry only within one cluster."""
        file, status = self._router.file, super().cluster()
        cluster_id = self._router.at(file.default_shard).status().cluster_id
        return replace(status, cluster_id=cluster_id, shard=file.own, shards=file.owned())

    def drain(self) -> None:
        super().drain()
        self._router.end_waits()
        self._server.drain()

    async def read(self, query: Question, *, stale: bool = False, owner: str = NO_TOKEN) -> Answer:
        """Run a dialect's query on the shards that it concerns, and merge the rows."""
        file, ids = self._router.file, query.ids if isinstance(query, queries.Tasks) else ()
        homes: Collection[str] = [file.own]
        if isinstance(query, queries.Docs):
            homes = file.owners(query.namespace)[-1:]
        elif isinstance(query, queries.Tasks):
            homes = file.owners(query.queue) if query.queue else file.shards
        elif isinstance(query, queries.Queues | queries.Namespaces):
            homes = file.matching(query.names, query.prefixes)
        if list(homes) == [file.own]:
            return await super().read(query, stale=stale, owner=owner)
        answers = await answers_of(
            {home: self._router.at(home).read(query, stale=stale) for home in homes},
            is_partial=stale,
            is_enough=lambda results: has_all(ids, (answer.value for answer in results)),
        )
        lists = [answer.value for answer in answers.values()]
        rows = merge_lists(type(query).__name__.lower(), lists, ids) if len(homes) > 1 else lists[0]
        return Answer(next(iter(answers.values())).index, rows[: cast(Any, query).limit])

    async def ask(self, client: ServiceApi, verb: Verb, document: Any, fmt: Format) -> Result:
        """Run a verb that is not an operation, for a client of this node. Raises as ``verbs.call``."""
        if isinstance(verb, QueryVerb) and verb.name not in VERBS:  # it is about this node's shard
            return await verb.run(client, document, fmt)
        homes = await self._homes(client, verb, document, fmt)
        token = client.principal if isinstance(client, AuthorizedService) else None
        requests = {home: self._ask(home, token, verb, document, fmt) for home in homes}
        if len(requests) == 1:
            return await requests.popitem()[1]
        if verb.name in SINGLE_ITEM_VERBS:
            known = await answers_of(requests, is_partial=False, is_enough=_is_known)
            return max(known.values(), key=lambda answer: _is_known([answer]))
        # Accept a partial result only for stale reads and for "needs", with which the web page and ``raftq check``
        # report an unreachable shard. Elsewhere a program would mistake a partial result for a complete one.
        is_partial = verb.name == "needs" or getattr(document, "consistency", "") == "stale"
        ids = document.id if verb.name == "tasks" else ()
        answers: dict[str, Any] = await answers_of(
            requests,
            is_partial=is_partial,
            is_enough=lambda results: has_all(ids, (reply.tasks for _, reply in results)),
        )
        for home, (_, reply) in answers.items():
            if verb.name == "needs" and home != self._router.file.own:
                for need in reply.needs:  # or it would be mistaken for a local problem
                    need.what = f"Shard {home}: {need.what}"
        indexes, replies = zip(*answers.values(), strict=True)
        return indexes[0], merge_replies(verb.name, document, replies)

    async def _ask(self, home: str, token: Any, verb: Verb, document: Any, fmt: Format) -> Result:
        if home != self._router.file.own:
            return await self._router.links[home].ask(token, verb, document, fmt)
        return await call(self._server.service_for(token), verb, document, fmt)

    async def _homes(
        self, client: ServiceApi, verb: Verb, document: Any, fmt: Format
    ) -> Collection[str]:
        """Return the shards that can know the answer."""
        file = self._router.file
        if isinstance(verb, OperationVerb):  # a dry run
            return [
                await self._router.locator.find_home(verb.build(client, document, fmt)) or file.own
            ]
        if verb.name == "docs":
            return file.owners(document.namespace)[-1:]  # docs stay in the old shard during a move
        if queue := getattr(document, "queue", ""):
            # While a queue moves, only the first page includes the tasks that are left in the old shard.
            is_first = getattr(document, "cursor", "") in ("", FIRST_PAGE)
            return file.owners(queue) if is_first else file.owners(queue)[:1]
        id_ = document.after if verb.name == "tasks" else getattr(document, "id", "")
        if id_ and isinstance(id_, str):
            home = self._router.locator.home_to_read(id_)
            return [home] if home else file.shards
        if verb.name == "events":  # a cursor belongs to one shard
            homes = [self._router.locator.home_to_read(id_) for id_ in document.id]
            homes += [file.owners(prefix)[0] for prefix in document.prefix]
            return [next(filter(None, homes), file.own)]
        return file.matching(getattr(document, "exact", ()), getattr(document, "prefix", ()))


def _is_known(answers: Iterable[Result]) -> bool:
    """Return whether a shard has the task that was asked for. The others raise "not found" or return no events."""
    return any(getattr(reply, "events", True) for _, reply in answers)

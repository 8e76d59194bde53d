"""The service of a node that knows other shards. Operations go to the router, and reads to the shards that can answer.

Each shard runs the whole verb of a read itself, with the rights of the client's token, because only that shard knows its
events and workers.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

from raftq.wire.events import HistoryReply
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
from raftq_cluster.shards.gathering import answers_of, has_all
from raftq_cluster.shards.merging import merge_replies, merge_rows
from raftq_cluster.shards.router import Router
from raftq_cluster.shards.serving import ShardServer
from raftq_cluster.shards.waiting import WaitInShards
from raftq_cluster.shards.wire import FORWARDED_VERBS, SINGLE_ITEM_VERBS


class ShardedService(Service):
    """A second view of ``own``, the service of this node's shard, whose methods route each request to its shard.

    Both objects have the same ``__dict__``, so an attribute that ``Service`` sets is shared. Delegating to ``own``
    would not do, because inherited methods such as ``run`` must call the ``submit`` of this class.

    List each attribute of this class in ``__slots__``. Otherwise ``own`` would get it too: with ``shards``, for
    example, it would forward requests again.
    """

    __slots__ = ("_router", "_server", "shards", "split")

    def __init__(self, own: Service, router: Router, server: ShardServer) -> None:
        self.__dict__ = own.__dict__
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
        if home := self._router.locator.homes([claim])[0]:  # "" if it needs several shards
            sink = self._router.sink_for(home, sink)
            return self._router.shard(home).claim(claim, wait_ms, sink, owner)
        return WaitInShards(self._router, claim, wait_ms, sink, owner).cancel

    def give_back(self, claim: Claim, outcome: Outcome) -> None:
        if isinstance(outcome, Claimed) and outcome.tasks:
            # The claim has just put its tasks into ``seen``, unless they are in this node's shard.
            home = self._router.locator.seen.get(outcome.tasks[0].id, self._router.file.own)
            self._router.shard(home).give_back(claim, outcome)

    def cluster(self) -> Status:
        """Add the shards. All nodes report the default shard's cluster id, because clients retry only within one cluster."""
        file, status = self._router.file, super().cluster()
        cluster_id = self._router.shard(file.default_shard).status().cluster_id
        return replace(status, cluster_id=cluster_id, shard=file.own, shards=file.owned())

    def drain(self) -> None:
        super().drain()
        self._router.end_waits()
        self._server.drain()

    async def read(self, query: Question, *, stale: bool = False, owner: str = NO_TOKEN) -> Answer:
        """Run a dialect's query on the shards that it concerns, and merge the rows."""
        file = self._router.file
        homes: Collection[str]
        ids: Sequence[str] = ()
        if isinstance(query, queries.Tasks):
            homes = file.owners(query.queue) if query.queue else file.shards
            ids = query.ids
        elif isinstance(query, queries.Docs):  # docs stay in the old shard during a move
            homes = [file.old_owner(query.namespace)]
        elif isinstance(query, queries.Queues | queries.Namespaces):
            homes = file.matching(query.names, query.prefixes)
        else:
            return await super().read(query, stale=stale, owner=owner)
        if list(homes) == [file.own]:
            return await super().read(query, stale=stale, owner=owner)
        answers = await answers_of(  # without ``owner``, which a link does not pass on
            {home: self._router.shard(home).read(query, stale=stale) for home in homes},
            is_partial=stale,
            is_enough=lambda results: has_all(ids, (answer.value for answer in results)),
        )
        lists = [answer.value for answer in answers.values()]
        rows = merge_rows(query, lists) if len(homes) > 1 else lists[0]
        return Answer(next(iter(answers.values())).index, rows[: query.limit])

    async def ask(self, client: ServiceApi, verb: Verb, document: Any, fmt: Format) -> Result:
        """Run a verb that is not an operation, for a client of this node. Raises as ``verbs.call``."""
        if isinstance(verb, QueryVerb) and verb.name not in FORWARDED_VERBS:
            return await verb.run(client, document, fmt)  # it is about this node's shard
        homes = await self._homes(client, verb, document, fmt)
        token = client.principal if isinstance(client, AuthorizedService) else None
        requests = {home: self._ask(home, token, verb, document, fmt) for home in homes}
        if len(requests) == 1:
            return await requests.popitem()[1]
        if verb.name in SINGLE_ITEM_VERBS:
            return await _first_found(requests)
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
        file, locator = self._router.file, self._router.locator
        if isinstance(verb, OperationVerb):  # a dry run
            return [await locator.find_home(verb.build(client, document, fmt)) or file.own]
        homes: Collection[str]
        match verb.name:
            case "docs":  # docs stay in the old shard during a move
                homes = [file.old_owner(document.namespace)]
            case "tasks" if document.queue and document.cursor not in ("", FIRST_PAGE):
                # While a queue moves, only the first page includes the tasks that are left in the old shard.
                homes = file.owners(document.queue)[:1]
            case "tasks" | "failure" | "series" if document.queue:
                homes = file.owners(document.queue)
            case "tasks" if document.after:  # those that wait for the task with this id
                homes = self._homes_of_task(document.after)
            case "task" | "reason" | "history":
                homes = self._homes_of_task(document.id)
            case "events":
                # A cursor belongs to one shard, so ask only the first shard that an id or a prefix leads to.
                named = [locator.home_to_read(id_) for id_ in document.id]
                named += [file.owners(prefix)[0] for prefix in document.prefix]
                homes = [next(filter(None, named), file.own)]
            case _:  # all shards, unless the request selects names
                homes = file.matching(
                    getattr(document, "exact", ()), getattr(document, "prefix", ())
                )
        return homes

    def _homes_of_task(self, id_: str) -> Collection[str]:
        home = self._router.locator.home_to_read(id_)
        return [home] if home else self._router.file.shards


async def _first_found(requests: Mapping[str, Awaitable[Result]]) -> Result:
    """Return the answer of a shard that has the task or failure. If none has, return an empty history, or raise."""
    answers = await answers_of(
        requests, is_partial=False, is_enough=lambda results: any(map(_is_found, results))
    )
    results = list(answers.values())
    return next(filter(_is_found, results), results[0])


def _is_found(result: Result) -> bool:
    """Return False for an empty history. The other verbs raise a ``Refusal`` if they find nothing."""
    _, reply = result
    return not isinstance(reply, HistoryReply) or bool(reply.events)

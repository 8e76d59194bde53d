"""Run a read-only verb, such as "tasks" or a dry run of "modify", in the shards that can have the data.

Each of these shards runs the whole verb itself, because only it knows its events and workers.
It applies the permissions of the client's token. A moving queue has two shards: ``ShardFile.owners`` gives its new
shard and then its old one (see ``prefix_moves``).

To make a new verb work across shards, list it in ``wire.FORWARDED_VERBS``. Add a case to ``VerbRouter._shards_for``
unless all shards are to be asked. Then list it in ``_SINGLE_ITEM_VERBS``, or give it a rule in
``merging.merge_replies``.
"""

from collections.abc import Awaitable, Collection, Mapping
from typing import Any, Final

from raftq.wire.events import HistoryReply
from raftq.wire.formats import Format
from raftq_cluster.auth.tokens import Principal
from raftq_cluster.backends.api import FIRST_PAGE
from raftq_cluster.service.access.authorization import AuthorizedService
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.verbs import OperationVerb, Result, Verb, call
from raftq_cluster.shards.merging import merge_replies
from raftq_cluster.shards.placement import find_shard
from raftq_cluster.shards.router import Router
from raftq_cluster.shards.scatter_gather import gather_responses, has_all
from raftq_cluster.shards.server import ShardServer
from raftq_cluster.shards.wire import FORWARDED_VERBS

# The verbs about a single task or failure. Their replies are not merged: the shard that has the item responds alone.
_SINGLE_ITEM_VERBS: Final = frozenset({"task", "reason", "history", "failure"})


class VerbRouter:
    """Implements ``Shards`` (see ``service/api.py``), through which ``verbs.call`` passes on each read."""

    def __init__(self, router: Router, server: ShardServer) -> None:
        self._router = router
        self._server = server
        self.split = router.split  # the other method of ``Shards``

    async def ask(self, client: ServiceApi, verb: Verb, document: Any, fmt: Format) -> Result:
        """Run a query verb or a dry run for a client of this node. Raises as ``verbs.call``."""
        shards: Collection[str]
        if isinstance(verb, OperationVerb):  # a dry run goes where the operation would go
            operation = verb.build(client, document, fmt)
            shards = [await find_shard(self._router.locator, operation) or self._router.file.own]
        elif verb.name in FORWARDED_VERBS:
            shards = self._shards_for(verb.name, document)
        else:  # it is about this node's shard, for example about its members
            return await verb.run(client, document, fmt)
        permissions = client.principal if isinstance(client, AuthorizedService) else None
        requests = {
            shard: self._call_shard(shard, permissions, verb, document, fmt) for shard in shards
        }
        if len(requests) == 1:
            return await requests.popitem()[1]
        if verb.name in _SINGLE_ITEM_VERBS:
            return await _first_found(requests)
        return await self._merged(verb.name, document, requests)

    def _shards_for(self, verb: str, document: Any) -> Collection[str]:
        """Return the shards that can have the data for a request."""
        file, locator = self._router.file, self._router.locator
        shards: Collection[str]
        match verb:
            case "docs":  # docs stay in the old shard during a move
                shards = [file.old_owner(document.namespace)]
            case "tasks" if document.queue and document.cursor not in ("", FIRST_PAGE):
                # While a queue moves, only the first page includes the tasks that are left in the old shard.
                new_shard, *_ = file.owners(document.queue)
                shards = [new_shard]
            case "tasks" | "failure" | "series" if document.queue:
                shards = file.owners(document.queue)
            case "tasks" if document.after:  # those that wait for the task with this id
                shards = self._shards_of_task(document.after)
            case "task" | "reason" | "history":
                shards = self._shards_of_task(document.id)
            case "events":
                # A cursor belongs to one shard, so ask only the first shard that an id or a prefix leads to.
                named = [locator.shard_to_read(id_) for id_ in document.id]
                named += [file.owners(prefix)[0] for prefix in document.prefix]
                shards = [next(filter(None, named), file.own)]
            case "search_history" | "history_stats" | "delete_history":
                shards = file.shards  # records stay where they were written when their prefix moves
            case _:  # all shards, unless the request selects names
                shards = file.matching(
                    getattr(document, "exact", ()), getattr(document, "prefix", ())
                )
        return shards

    def _shards_of_task(self, id_: str) -> Collection[str]:
        shard = self._router.locator.shard_to_read(id_)
        return [shard] if shard else self._router.file.shards

    async def _call_shard(
        self, shard: str, permissions: Principal | None, verb: Verb, document: Any, fmt: Format
    ) -> Result:
        if shard != self._router.file.own:
            return await self._router.links[shard].call(permissions, verb, document, fmt)
        return await call(self._server.service_for(permissions), verb, document, fmt)

    async def _merged(
        self, verb: str, document: Any, requests: Mapping[str, Awaitable[Result]]
    ) -> Result:
        """Wait for the replies of the shards, and merge them into one."""
        # Accept a partial result only for stale reads and for "problems", with which the dashboard and ``raftq check``
        # report an unreachable shard. Elsewhere a program would mistake a partial result for a complete one.
        is_partial = verb == "problems" or getattr(document, "consistency", "") == "stale"
        ids = document.id if verb == "tasks" else ()
        responses: dict[str, Any] = await gather_responses(
            requests,
            is_partial=is_partial,
            is_enough=lambda results: has_all(ids, (reply.tasks for _, reply in results)),
        )
        for shard, (_, reply) in responses.items():
            if verb == "problems" and shard != self._router.file.own:
                for problem in reply.problems:  # or it would be mistaken for a local problem
                    problem.what = f"Shard {shard}: {problem.what}"
        indexes, replies = zip(*responses.values(), strict=True)
        # Each shard has its own log, so no log index fits the merged reply. It gets that of the first shard.
        return indexes[0], merge_replies(verb, document, replies)


async def _first_found(requests: Mapping[str, Awaitable[Result]]) -> Result:
    """Return the result of a shard that has the task or failure. If none has, return an empty history, or raise."""
    responses = await gather_responses(
        requests, is_partial=False, is_enough=lambda results: any(map(_is_found, results))
    )
    results = list(responses.values())
    return next(filter(_is_found, results), results[0])


def _is_found(result: Result) -> bool:
    """Return False for an empty history. The other verbs raise a ``Refusal`` if they find nothing."""
    _, reply = result
    return not isinstance(reply, HistoryReply) or bool(reply.events)

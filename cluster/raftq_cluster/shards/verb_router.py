"""Run an async verb, such as "tasks", or a dry run of "modify", in the shards that can have the data.

The verb's rule (``apis/shard_rules.py``) selects the shards and merges their replies. Each of them runs the whole
verb itself, because only it knows its events and workers. It applies the permissions of the client's token.
"""

from collections.abc import Awaitable, Collection, Mapping
from typing import Any, Final

from msgspec.structs import replace

from raftq.wire.codes import CODES
from raftq.wire.diagnosis import ProblemsReply
from raftq.wire.documents import TasksRequest
from raftq.wire.events import TaskEventsReply
from raftq.wire.names import prefix_of
from raftq_cluster.apis.kinds import AsyncVerb, OperationVerb, Result, Verb
from raftq_cluster.apis.shard_rules import Forward
from raftq_cluster.apis.verbs import call
from raftq_cluster.auth.tokens import Principal
from raftq_cluster.backends.api import UNKNOWN
from raftq_cluster.core.operations import with_header
from raftq_cluster.core.permissions import Grants
from raftq_cluster.service.access.authorization import AuthorizedService
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.checks import paths
from raftq_cluster.service.events.view import EVENTS_GONE
from raftq_cluster.service.refusals import Refusal, refusal_of
from raftq_cluster.shards.owners import IN_TRANSIT
from raftq_cluster.shards.placement import find_shard
from raftq_cluster.shards.router import Router
from raftq_cluster.shards.scatter_gather import gather_responses, has_all
from raftq_cluster.shards.server import ShardServer

_DRY_RUN: Final = Forward()  # it goes where the operation would go


class VerbRouter:
    """Implements ``Shards`` (see ``service/api.py``), through which ``verbs.call`` passes on each read."""

    def __init__(self, router: Router, server: ShardServer) -> None:
        self._router = router
        self._server = server
        self.split = router.split  # the other method of ``Shards``

    async def ask(self, client: ServiceApi, verb: Verb, document: Any) -> Result:
        """Run an async verb or a dry run for a client of this node. Raises as ``verbs.call``."""
        if isinstance(verb, AsyncVerb) and _is_local(verb, document):
            return await verb.run(client, document)
        rule = _rule_of(verb)
        if rule.follows_log and _queues_of_events(document) and not document.id:
            return await self._events_of_prefix(client, verb, document)
        owners = self._router.owners
        version = owners.version
        try:
            result = await self._ask_shards(client, verb, document)
        except Refusal as refusal:
            if refusal.code in ("task_not_found", "dependency") and not owners.is_unchanged_since(
                version
            ):
                raise refusal_of(IN_TRANSIT) from None
            # A bulk action in one shard reports a full store only if it has changed nothing.
            is_definite = refusal.code == "store_full" and rule.merge is None
            if rule.writes and CODES[refusal.code].retryable and not is_definite:
                raise Refusal(
                    UNKNOWN, f"some shards may have applied the request: {refusal.detail}"
                ) from None
            raise
        if _can_miss_moved_data(rule, document) and not owners.is_unchanged_since(version):
            raise refusal_of(IN_TRANSIT)
        return result

    async def _events_of_prefix(self, client: ServiceApi, verb: Verb, document: Any) -> Result:
        """Read events. A cursor is a position in one shard's log, so it ends with the number of the prefix's moves."""
        row = self._router.owners.latest.get(prefix_of(_queues_of_events(document)[0]))
        suffix = f"-{row.epoch // 2}" if row is not None and row.epoch > 1 else ""
        position = "-".join(document.after.split("-")[:2])
        if position not in ("", "0") and document.after != position + suffix:
            raise Refusal(
                EVENTS_GONE,
                "the prefix has moved to another shard: read the current tasks, and start again",
            )
        reply: Any
        index, reply = await self._ask_shards(client, verb, replace(document, after=position))
        events = (
            [replace(event, cursor=event.cursor + suffix) for event in reply.events]
            if suffix
            else reply.events
        )
        return index, replace(reply, events=events, cursor=reply.cursor + suffix)

    async def _ask_shards(self, client: ServiceApi, verb: Verb, document: Any) -> Result:
        permissions = client.principal if isinstance(client, AuthorizedService) else None
        grants = None if permissions is None else permissions.grants
        rule = _rule_of(verb)
        shards: Collection[str]
        if isinstance(verb, OperationVerb):
            operation = verb.build(client, document)
            if type(client) is AuthorizedService:  # a policy agent may grant more
                operation = with_header(operation, grants=grants)
            shards = [await find_shard(self._router.locator, operation) or self._router.file.own]
        else:
            shards = self._shards_for(rule, document, grants)
        requests = {shard: self._call_shard(shard, permissions, verb, document) for shard in shards}
        if len(requests) == 1:
            return await requests.popitem()[1]
        if rule.merge is None:
            return await _first_found(requests)
        return await self._merged(rule, document, requests)

    def _shards_for(self, rule: Forward, document: Any, grants: Grants | None) -> Collection[str]:
        """Return the shards that can have the data for a request."""
        owners, locator = self._router.owners, self._router.locator
        if rule.follows_log:
            named = [locator.shard_to_read(id_, grants) for id_ in document.id or ()]
            named += map(owners.of, _queues_of_events(document))
            return [next(filter(None, named), owners.own)]
        path = paths.name_of(getattr(document, rule.by_path, ""))
        if queue := getattr(document, rule.by_queue, "") or path:
            other = getattr(document, rule.with_queue, "") or queue
            if owners.of(other) != owners.of(queue):
                why = f"{other} is in the shard {owners.of(other)}, {queue} in {owners.of(queue)}"
                raise Refusal("invalid", f"one request changes one shard, and {why}")
            has_moved = rule.reads_history and prefix_of(queue) in owners.latest
            return owners.file.shards if has_moved else [owners.of(queue)]
        if id_ := getattr(document, rule.by_id, ""):
            shard = locator.shard_to_read(id_, grants)
            return [shard] if shard else owners.file.shards
        return owners.matching(
            getattr(document, "exact", ()) or (), getattr(document, "prefix", ())
        )

    async def _call_shard(
        self, shard: str, permissions: Principal | None, verb: Verb, document: Any
    ) -> Result:
        if shard != self._router.file.own:
            return await self._router.link(shard).call(permissions, verb, document)
        return await call(self._server.service_for(permissions), verb, document)

    async def _merged(
        self, rule: Forward, document: Any, requests: Mapping[str, Awaitable[Result]]
    ) -> Result:
        """Wait for the replies of the shards, and merge them into one."""
        assert rule.merge is not None
        ids = (document.id or ()) if isinstance(document, TasksRequest) else ()
        responses: dict[str, Any] = await gather_responses(
            requests,
            is_partial=rule.may_be_partial or _is_stale(document),
            is_enough=lambda results: has_all(ids, (reply.tasks for _, reply in results)),
        )
        for shard, (_, reply) in responses.items():
            if isinstance(reply, ProblemsReply) and shard != self._router.file.own:
                for problem in reply.problems:  # or it would be mistaken for a local problem
                    problem.what = f"Shard {shard}: {problem.what}"
        indexes, replies = zip(*responses.values(), strict=True)
        # Each shard has its own log, so no log index fits the merged reply. It gets that of the first shard.
        return indexes[0], rule.merge(document, replies)


def _is_local(verb: AsyncVerb, document: Any) -> bool:
    rule = verb.shards
    return not isinstance(rule, Forward) or any(
        getattr(document, field) for field in rule.local_with
    )


def _rule_of(verb: Verb) -> Forward:
    rule = getattr(verb, "shards", _DRY_RUN)
    assert isinstance(rule, Forward)
    return rule


def _is_stale(document: Any) -> bool:
    return getattr(document, "consistency", "") == "stale"


def _queues_of_events(document: Any) -> list[str]:
    """Return the prefixes and the exact names in a request for events."""
    return [*document.prefix, *(document.exact or ())]


def _can_miss_moved_data(rule: Forward, document: Any) -> bool:
    """Return whether a listing must be complete, and may not be. A former owner refuses to read a named queue."""
    is_named = getattr(document, rule.by_queue, "") and not rule.reads_history
    return rule.lists_data and not is_named and not _is_stale(document)


async def _first_found(requests: Mapping[str, Awaitable[Result]]) -> Result:
    """Return the result of a shard that has the task or failure.

    If none has, return an empty list of events, or raise.
    """
    responses = await gather_responses(
        requests, is_partial=False, is_enough=lambda results: any(map(_is_found, results))
    )
    results = list(responses.values())
    return next(filter(_is_found, results), results[0])


def _is_found(result: Result) -> bool:
    """Return False for an empty list of events. The other verbs raise a ``Refusal`` if they find nothing."""
    _, reply = result
    return not isinstance(reply, TaskEventsReply) or bool(reply.events)

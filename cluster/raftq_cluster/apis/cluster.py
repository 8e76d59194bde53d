"""The verbs of ``client.cluster``."""

from collections.abc import Awaitable, Callable
from typing import Any, Final

from raftq.wire import membership, verification
from raftq_cluster.apis.kinds import AsyncVerb, Result, Verb
from raftq_cluster.apis.shard_rules import LOCAL
from raftq_cluster.backends.member_changes import (
    AddMember,
    BanMember,
    MemberChange,
    PromoteMember,
    RaiseFormat,
    RemoveMember,
    ReplaceMember,
    TransferLeadership,
)
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.protocol import responses


async def _cluster(service: ServiceApi, _document: membership.ClusterRequest) -> Result:
    status = service.cluster()
    return status.index, responses.cluster_document(status, service.limits)


async def _verify(service: ServiceApi, document: verification.VerifyRequest) -> Result:
    result = await service.verify(document.entry)
    status = service.cluster()
    return status.index, responses.verification_document(result, status.shard)


async def _move_prefix(service: ServiceApi, document: membership.MovePrefixRequest) -> Result:
    return await service.move_prefix(document)


def _member_change_runner(
    change_of: Callable[[Any], MemberChange],
) -> Callable[..., Awaitable[Result]]:
    """Return a verb's ``run`` function that changes the members and replies with the new status of the cluster."""

    async def run(service: ServiceApi, document: Any) -> Result:
        await service.change_members(change_of(document))
        status = service.cluster()
        return status.index, responses.cluster_document(status, service.limits)

    return run


_CHANGES_OF_MEMBERS: Final[dict[str, Callable[[Any], MemberChange]]] = {
    "add_member": lambda request: AddMember(request.peer, request.voter),
    "remove_member": lambda request: RemoveMember(request.id),
    "ban_member": lambda request: BanMember(request.id, request.undo),
    "promote_member": lambda request: PromoteMember(request.id),
    "replace_member": lambda request: ReplaceMember(request.id, request.by),
    "transfer": lambda request: TransferLeadership(request.to),
    "upgrade_cluster": lambda _: RaiseFormat(),
}


VERBS: Final[tuple[Verb, ...]] = (
    AsyncVerb("cluster", _cluster, LOCAL),
    *[
        AsyncVerb(name, _member_change_runner(change_of), LOCAL)
        for name, change_of in _CHANGES_OF_MEMBERS.items()
    ],
    AsyncVerb("move_prefix", _move_prefix, LOCAL),
    AsyncVerb("verify", _verify, LOCAL),
)

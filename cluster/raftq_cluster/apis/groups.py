"""The verbs of ``client.groups``."""

from typing import Final

from msgspec import UNSET

from raftq.wire import groups
from raftq_cluster.apis.diagnostics.waiting_reasons import group_documents
from raftq_cluster.apis.kinds import AsyncVerb, OperationVerb, Result, Verb
from raftq_cluster.apis.shard_rules import Forward
from raftq_cluster.core import queries
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.checks.names import check_queue
from raftq_cluster.service.protocol import requests, responses


async def _groups(service: ServiceApi, document: groups.GroupsRequest) -> Result:
    check_queue(document.queue)
    query = queries.Groups(
        document.queue, document.limit + 1, None if document.group is UNSET else document.group
    )
    answer = await service.read(query, stale=document.consistency == "stale")
    retrying = await service.read(query._replace(by_retrying=True), stale=True)
    found = {group.name: group for group in [*retrying.value, *answer.value]}.values()
    rows = [
        group
        for group in found
        if group.ready or group.running or group.retrying or group.pause or group.plan
    ]
    documents = await group_documents(service, document.queue, rows)
    shown = groups.top_groups(documents, document.limit)
    return answer.index, groups.GroupsReply(groups=shown, more=len(rows) > len(shown) or UNSET)


VERBS: Final[tuple[Verb, ...]] = (
    OperationVerb("configure_group", requests.configure_group_of, responses.render_configure),
    OperationVerb("pause_group", requests.pause_group_of, responses.render_configure),
    OperationVerb("resume_group", requests.pause_group_of, responses.render_configure),
    AsyncVerb("groups", _groups, Forward(by_queue="queue")),
)

"""The verbs of ``client.docs``."""

from functools import partial
from typing import Final

from raftq.wire import docs
from raftq_cluster.apis import shard_rules as rules
from raftq_cluster.apis.kinds import AsyncVerb, OperationVerb, Result, Verb
from raftq_cluster.apis.reading import cut, long_poll
from raftq_cluster.apis.shard_rules import Forward
from raftq_cluster.core import queries
from raftq_cluster.core.outcomes import DocRow
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.checks.listings import check_listing
from raftq_cluster.service.checks.names import check_namespace
from raftq_cluster.service.protocol import requests, responses
from raftq_cluster.service.protocol.long_replies import convert_rows
from raftq_cluster.service.protocol.requests import none_if_unset
from raftq_cluster.service.refusals import Refusal


async def _docs(service: ServiceApi, document: docs.DocsRequest) -> Result:
    check_namespace(document.namespace)
    ids = document.id or ()
    if document.wait_ms and not 0 < len(ids) <= docs.MAX_AWAITED_DOCS:
        detail = f"to wait, give 1 to {docs.MAX_AWAITED_DOCS} ids"
        raise Refusal("invalid", detail, field="wait_ms")
    if len(document.known_version) not in (0, len(ids)):
        raise Refusal("invalid", "give one version for each id", field="known_version")
    known = dict(zip(ids, document.known_version, strict=False))

    def unknown(rows: list[DocRow]) -> list[DocRow]:
        return [row for row in rows if row.version != known.get(row.id)] if known else rows

    limit = len(ids) or document.limit
    query = queries.Docs(
        document.namespace,
        tuple(ids),
        none_if_unset(document.key),
        document.key_start,
        document.key_end,
        limit + 1,
        document.omit_values,
    )
    answer = await long_poll(service, query, document, "logs", lambda rows: bool(unknown(rows)))
    rows, more = cut(unknown(answer.value), limit)
    check_listing(rows, service.limits)
    with_value = not document.omit_values
    convert_row = partial(responses.doc_document, with_value=with_value)
    return answer.index, docs.DocsReply(docs=await convert_rows(rows, convert_row), more=more)


async def _namespaces(service: ServiceApi, document: docs.NamespacesRequest) -> Result:
    names = tuple(document.exact or ())
    query = queries.Namespaces(tuple(document.prefix), names, document.limit + 1)
    answer = await service.read(query, stale=document.consistency == "stale")
    rows, more = cut(answer.value, document.limit)
    items = await convert_rows(rows, lambda row: docs.NamespaceCounts(**row._asdict()))
    return answer.index, docs.NamespacesReply(namespaces=items, more=more)


_merge_namespaces: Final = rules.joined("namespaces", rules.by_name)


VERBS: Final[tuple[Verb, ...]] = (
    OperationVerb("claim_docs", requests.claim_docs_of, responses.render_claim_docs),
    AsyncVerb("docs", _docs, Forward(by_queue="namespace")),
    AsyncVerb("namespaces", _namespaces, Forward(merge=_merge_namespaces, lists_data=True)),
)

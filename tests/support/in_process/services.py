"""A running service on each backend, and calls of its verbs without a protocol."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from msgspec import json

from raftq.model.values import decode_reply
from raftq.wire.formats import decode, encode
from raftq.wire.raw_values import with_raw_values
from raftq_cluster.apis.verbs import VERBS, call
from raftq_cluster.auth.tokens import Principal, parse_grants
from raftq_cluster.service.access.authorization import AuthorizedService
from raftq_cluster.service.service import Service
from tests.support.in_process.backend_subjects import NodeOverPostgres
from tests.support.in_process.shard_pair import joined_shards
from tests.support.postgres.server import fresh_schema, shared_server
from tests.support.virtual.disk import VirtualDisk
from tests.support.virtual.raft_node import RaftNode


@asynccontextmanager
async def started(backend: Any) -> AsyncIterator[Service]:
    service = Service(backend)
    await service.start()
    try:
        yield service
    finally:
        await service.stop()


@asynccontextmanager
async def raft() -> AsyncIterator[Service]:
    async with started(RaftNode(VirtualDisk()).backend) as service:
        yield service


@asynccontextmanager
async def postgres() -> AsyncIterator[Service]:
    async with (
        fresh_schema(shared_server()) as database,
        started(NodeOverPostgres(shared_server(), database).backend) as service,
    ):
        yield service


@asynccontextmanager
async def other_shard(prefixes: str = "mail") -> AsyncIterator[Service]:
    async with joined_shards(mail=prefixes) as shards:
        yield shards["main"]


def token(service: Service, name: str, *grants: str) -> Any:
    return AuthorizedService(service, Principal(name, parse_grants(grants)))


async def ask(service: Any, verb: str, **fields: Any) -> Any:
    """Call a verb, and decode its reply as a client does."""
    document = decode(json.encode(fields), with_raw_values(VERBS[verb].request))
    _, reply = await call(service, VERBS[verb], document)
    return decode_reply(encode(reply), VERBS[verb].reply)

"""Send requests to an in-memory service that requires tokens."""

from typing import Any, Self

import pytest

from raftq.wire.formats import decode, encode
from raftq_cluster.apis.verbs import VERBS, call
from raftq_cluster.auth.tokens import Principal, parse_grants
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.service.access.authorization import AuthorizedService
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.service import Service


class House:
    """A service with some tasks in it, and what tokens may see of it."""

    def __init__(self, limits: Limits | None = None) -> None:
        self.service = Service(MemoryBackend(seed=1), limits)

    async def __aenter__(self) -> Self:
        await self.service.start()
        for queue in ("/a/1", "/a/2", "/b"):
            inserts = [{"queue": queue, "id": f"in-{queue[1:].replace('/', '-')}"}]
            await ask(self.service, "modify", inserts=inserts)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.service.stop()

    def restricted(self, *permissions: str, name: str = "me") -> AuthorizedService:
        return AuthorizedService(self.service, Principal(name, parse_grants(permissions)))


async def ask(service: Any, verb: str, **document: Any) -> Any:
    known = VERBS[verb]
    request = decode(encode(document), known.request)
    _, reply = await call(service, known, request)
    return decode(encode(reply), dict)


async def refusal(service: Any, verb: str, **document: Any) -> Refusal:
    with pytest.raises(Refusal) as refused:
        await ask(service, verb, **document)
    return refused.value

"""A renewal whose progress cannot be stored still gives the worker the version of its lease."""

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio
from msgspec import Raw
from tests.support.in_process.services import ask

from raftq.wire import documents as wire
from raftq_cluster.apis.renewals import renew_verb
from raftq_cluster.apis.verbs import VERBS, call
from raftq_cluster.auth.tokens import Principal, parse_grants
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.service.access.authorization import AuthorizedService
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.service import Service

pytestmark = pytest.mark.asyncio
TASKS = [wire.Renewal(id="t", version=1, progress=Raw(b"40"))]


@pytest_asyncio.fixture
async def service() -> AsyncIterator[Service]:
    service = Service(MemoryBackend(seed=1))
    await service.start()
    await ask(service, "modify", inserts=[wire.Insert(queue="/a", id="t")])
    await ask(service, "claim", queues=["/a"])
    yield service
    await service.stop()


async def renew_while_refused(service: Service, code: str, key: str) -> Any:
    """Renew, on a node that refuses the change of the header with this code."""

    async def refusing(client: Any, name: str, document: wire.Document) -> Any:
        if name == "modify":
            raise Refusal(code, "no")
        return await call(client, VERBS[name], document)

    request = wire.RenewRequest(tasks=TASKS, idempotency_key=key)
    return (await call(service, renew_verb(refusing), request))[1]


@pytest.mark.parametrize(
    ("grants", "version", "dropped"),
    [(["claim:/a"], 2, ["forbidden"]), (["claim:/a", "change:/a"], 3, [])],
)
async def test_progress_needs_the_permission_change(
    service: Service, grants: list[str], version: int, dropped: list[str]
) -> None:
    worker = AuthorizedService(service, Principal("worker", parse_grants(grants)))
    reply: Any = (await call(worker, VERBS["renew"], wire.RenewRequest(tasks=TASKS)))[1]
    assert reply.renewed[0].version == version
    assert [item.code for item in reply.dropped_progress or ()] == dropped


@pytest.mark.parametrize(("code", "key"), [("store_full", "k"), ("unavailable", "")])
async def test_renewal_stands_if_its_progress_is_refused(
    service: Service, code: str, key: str
) -> None:
    reply = await renew_while_refused(service, code, key)
    assert reply.renewed[0].version == 2
    assert reply.dropped_progress == [wire.DroppedProgress(id="t", code=code, detail="no")]


@pytest.mark.parametrize("code", ["outcome_unknown", "unavailable"])
async def test_retry_learns_the_version_that_a_renewal_could_not_tell(
    service: Service, code: str
) -> None:
    with pytest.raises(Refusal) as refused:
        await renew_while_refused(service, code, "k")
    assert refused.value.code == "outcome_unknown"
    request = wire.RenewRequest(tasks=TASKS, idempotency_key="k")
    reply: Any = (await call(service, VERBS["renew"], request))[1]
    assert reply.renewed[0].version == 3

"""A request that waits or streams ends when its token is removed, expires or loses the permission."""

import asyncio
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest
from tests.support.auth.tokens import Tokens, secret_of
from tests.support.in_process.node import ELSEWHERE, MEMORY, ManualClock, running, stored_in

from raftq.testing.clock import settle
from raftq.wire.formats import decode, encode
from raftq_cluster.apis.verbs import VERBS, call
from raftq_cluster.auth.policy_agent import PolicyAgent
from raftq_cluster.service.access.authentication import Authenticator
from raftq_cluster.service.access.opa import PolicyService
from raftq_cluster.service.refusals import Refusal

pytestmark = pytest.mark.asyncio

WAITS: Final[dict[str, dict[str, Any]]] = {
    "docs": {"namespace": "/q/a", "id": ["d"]},
    "claim": {"queues": ["/q/empty"]},
    "task": {"id": "t", "newer_than": 0},
    "job": {"id": "t"},
    "logs": {"id": "t", "journal": 0},
    "stream": {"id": "t"},
    "signal_workflow": {"id": "t", "name": "paid"},
    "events": {"prefix": ["/q/empty"]},
}


class DenyingAgent(PolicyAgent):
    async def allows(self, *_: Any, **__: Any) -> bool:
        return False


async def ask(service: Any, verb: str, **fields: Any) -> Any:
    document = decode(encode(fields), VERBS[verb].request)
    return (await call(service, VERBS[verb], document))[1]


async def test_waits_table_has_every_verb_that_waits() -> None:
    waiting = {name for name, verb in VERBS.items() if "wait_ms" in verb.request.__struct_fields__}
    assert waiting == {*WAITS, "trace"}  # which does not idle, but searches for that long


async def test_trace_ends_with_its_token(tmp_path: Path) -> None:
    tokens = Tokens(tmp_path, team=["all:/q/*"])
    async with running(ManualClock(), tokens=tokens.store) as node:
        service = node.authenticator.admit(secret_of("team")).service
        await ask(service, "modify", inserts=[{"queue": f"/q/{name}"} for name in "abcdef"])
        searching = asyncio.create_task(ask(service, "trace", header="order=7"))
        for _ in range(3):
            await asyncio.sleep(0)
        tokens.write()
        with pytest.raises(Refusal, match="not known any more"):
            await searching


@pytest.mark.parametrize("setup", ["tokens file", "policy agent", "other shard"])
@pytest.mark.parametrize("is_removed", [True, False], ids=["removed", "narrowed"])
@pytest.mark.parametrize("verb", WAITS)
async def test_wait_ends_with_its_permission(
    tmp_path: Path, verb: str, is_removed: bool, setup: str
) -> None:
    tokens = Tokens(tmp_path, team=["all:/q/*"])
    with stored_in(ELSEWHERE if setup == "other shard" else MEMORY):
        async with running(ManualClock(), tokens=tokens.store) as node:
            authenticator = node.authenticator
            if setup == "policy agent":
                restricted = partial(PolicyService, agent=DenyingAgent(""))
                authenticator = Authenticator(node.service, tokens.store, restricted=restricted)
            service = authenticator.admit(secret_of("team")).service
            insert = {"queue": "/q/a", "id": "t", "kind": "workflow"}
            await ask(service, "modify", inserts=[insert])
            waiting = asyncio.create_task(ask(service, verb, **WAITS[verb], wait_ms=300_000))
            await settle()
            tokens.write(team=["all:/q/*", "read:/more"])  # it loses nothing
            await settle()
            assert not waiting.done()
            tokens.write(**({} if is_removed else {"team": ["insert:/q/*"]}))
            with pytest.raises(Refusal) as refused:
                await waiting
    lost = "forbidden" if verb == "claim" else "unavailable"
    code = "unauthenticated" if is_removed else lost
    # The signal has been stored by then.
    assert refused.value.code == ("outcome_unknown" if verb == "signal_workflow" else code)


async def test_admitted_request_uses_current_permissions(tmp_path: Path) -> None:
    """Its body may arrive long after its headers."""
    tokens = Tokens(tmp_path, team=["all:/q/*"])
    async with running(ManualClock(), tokens=tokens.store) as node:
        service = node.authenticator.admit(secret_of("team")).service
        tokens.write(team=["read:/q/*"])
        with pytest.raises(Refusal, match="needs the permission insert"):
            await ask(service, "modify", inserts=[{"queue": "/q/a"}])
        tokens.write()
        with pytest.raises(Refusal, match="not known any more"):
            await ask(service, "tasks", queue="/q/a")


async def test_export_and_import_end_with_admin_permission(tmp_path: Path) -> None:
    tokens = Tokens(tmp_path, ops=["all:*"])
    async with running(ManualClock(), tokens=tokens.store) as node:
        service = node.authenticator.admit(secret_of("ops")).service
        file = [chunk async for chunk in service.export()]
        export = service.export()
        await anext(export)

        async def upload() -> AsyncIterator[bytes]:
            yield file[0]
            tokens.write(ops=["read:*"])
            yield b"".join(file[1:])

        with pytest.raises(Refusal, match="needs the permission admin"):
            await service.import_state(upload())
        with pytest.raises(Refusal, match="needs the permission backup"):
            await anext(export)
        assert node.service.quotas.exports.used == 0

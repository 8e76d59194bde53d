"""Authenticating clients, and revoking their access when tokens change."""

from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from tests.support.auth.tokens import Tokens, secret_of

from raftq_cluster.backends.member_changes import TransferLeadership
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.core.outcomes import Claimed, Refused
from raftq_cluster.service.access.authentication import Authenticator
from raftq_cluster.service.protocol import numbered_tasks
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.service import Service

pytestmark = pytest.mark.asyncio


def claim(*queues: str) -> op.Claim:
    return op.Claim(None, "me", queues, 1_000, 1, serial=False)


class Room:
    """An authenticator with tokens, and the outcomes of its waiting claims."""

    def __init__(self, folder: Path, **permissions: list[str]) -> None:
        self.tokens = Tokens(folder, **permissions)
        self.service = Service(MemoryBackend(seed=1))
        self.authenticator = Authenticator(self.service, self.tokens.store)
        self.told: list[Any] = []

    def enter(self, name: str) -> Any:
        return self.authenticator.admit(secret_of(name))

    def wait(self, name: str, *queues: str) -> Any:
        service = self.enter(name).service
        return service.claim(claim(*queues), 60_000, lambda _, outcomes: self.told.extend(outcomes))


@pytest_asyncio.fixture
async def room(tmp_path: Path) -> Any:
    made = Room(tmp_path, a=["claim,insert:*"], b=["claim:/b"])
    await made.service.start()
    yield made
    await made.service.stop()


async def test_authenticator_admits_everyone_without_tokens() -> None:
    service = Service(MemoryBackend(seed=1))
    authenticator = Authenticator(service)
    assert authenticator.is_open
    assert authenticator.without_token is service
    assert authenticator.admit("whatever").service is service


@pytest.mark.parametrize("secret", ["", "rq_c", "x" * 1_000])
async def test_authenticator_rejects_and_counts_unknown_secret(room: Room, secret: str) -> None:
    with pytest.raises(Refusal) as refused:
        room.authenticator.admit(secret)
    assert refused.value.code == "unauthenticated"
    assert room.authenticator.refused == 1


async def test_authenticator_rejects_every_call_without_token(room: Room) -> None:
    without_token = room.authenticator.without_token
    told: list[Any] = []
    without_token.submit([claim("q"), claim("q")], lambda _, outcomes: told.extend(outcomes))
    without_token.claim(claim("q"), 1_000, lambda _, outcomes: told.extend(outcomes))()
    told += (await without_token.run([claim("q")]))[1]
    told.append((await without_token.wait_claim(claim("q"), 1_000))[1])
    assert [outcome.code for outcome in told] == ["unauthenticated"] * 5
    for asked in (
        lambda: without_token.read(queries.Time()),
        lambda: without_token.change_members(TransferLeadership("")),
    ):
        with pytest.raises(Refusal, match="requires a token"):
            await asked()
    with pytest.raises(Refusal, match="requires a token"):
        without_token.cluster()
    assert room.service.waiting() == 0


async def test_authenticator_refresh_tracks_token_changes(room: Room) -> None:
    held = room.enter("a")
    assert room.authenticator.refresh(held) is held
    room.tokens.write(a=["claim:/a"])
    renewed = room.authenticator.refresh(held)
    assert renewed is not None
    assert renewed.generation == room.authenticator.generation != held.generation
    assert renewed.service.principal.grants == (("/a", 4),)
    room.tokens.write(b=["claim:/b"])
    assert room.authenticator.refresh(renewed) is None


async def test_token_reload_ends_only_waits_that_lost_permission(room: Room) -> None:
    room.wait("a", "/a")
    room.wait("b", "/b")
    room.tokens.write(a=["claim:/other"], b=["claim:/b"])
    assert room.told == [Refused("forbidden", "this needs the permission claim on queue /a")]
    assert room.service.waiting() == 1
    room.tokens.write(a=["claim:*"])
    assert room.told[1].code == "unauthenticated"
    assert room.service.waiting() == 0


async def test_token_reload_ignores_finished_and_cancelled_waits(room: Room) -> None:
    room.wait("a", "/a")
    leave = room.wait("a", "/b")
    leave()
    await room.service.run([numbered_tasks.enq(room.service, "/a", b"x")])
    assert [type(outcome) for outcome in room.told] == [Claimed]
    room.tokens.write(b=["claim:/b"])
    assert len(room.told) == 1

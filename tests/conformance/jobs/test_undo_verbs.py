"""Undoing bulk deletions and cancellations through the verbs, with tokens, shards and a full store."""

from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any, NamedTuple

import pytest
import pytest_asyncio
from tests.support.in_process import node as nodes
from tests.support.in_process.services import ask
from tests.support.in_process.shard_pair import client_of

from raftq import AsyncClient, Insert, InvalidRequest
from raftq_cluster.apis.jobs import actions
from raftq_cluster.auth.tokens import Principal
from raftq_cluster.core.permissions import CHANGE, DELETE, READ
from raftq_cluster.core.tables.store.overhead import CANCELLED_BYTES
from raftq_cluster.service.access.authorization import AuthorizedService
from raftq_cluster.service.refusals import Refusal

pytestmark = pytest.mark.asyncio
on_each_store = pytest.mark.parametrize(
    "store", [nodes.RAFT, nodes.POSTGRES, nodes.ELSEWHERE], indirect=True
)
with_shards = pytest.mark.parametrize("store", [nodes.MEMORY, nodes.ELSEWHERE], indirect=True)
MAIL = "/shop/mail"
PLAIN = "/shop"  # not named like a function


class Shop(NamedTuple):
    service: Any
    client: AsyncClient

    async def add(self, *ids: str, queue: str = MAIL, **fields: Any) -> None:
        await self.client.put_many(Insert(queue, {}, id=id_, kind="job", **fields) for id_ in ids)

    async def states(self, *ids: str) -> list[str]:
        return [task.state for task in await self.client.tasks(id=ids)]


@pytest_asyncio.fixture
async def node(store: str) -> AsyncIterator[nodes.RunningNode]:
    async with nodes.running(nodes.ManualClock()) as running:
        yield running


@pytest.fixture
def shop(node: nodes.RunningNode) -> Shop:
    service = node.authenticator.service
    return Shop(service, client_of(service))


def with_permissions(shop: Shop, permissions: int) -> AuthorizedService:
    return AuthorizedService(shop.service, Principal("ada", (("*", permissions),)))


async def fill(node: nodes.RunningNode, shop: Shop, count: int) -> int:
    """Add waiting jobs, and lower the store's limit to their size. Return the limit."""
    await shop.add(*[f"j{number}" for number in range(count)])
    max_bytes = node.backend.load().memory_bytes
    node.service.limits = replace(node.service.limits, max_stored_bytes=max_bytes)
    return max_bytes


@on_each_store
async def test_requeue_undoes_deletion_once_and_in_order(shop, monkeypatch):
    monkeypatch.setattr(actions, "PAGE_TASKS", 2)
    await shop.client.configure(PLAIN, undo="1d", order="fifo")
    await shop.client.put_many(Insert(PLAIN, id_, id=id_, key=id_) for id_ in "abcd")
    later = await shop.client.put(PLAIN, delay="1d")
    assert await shop.client.delete_tasks(queue=PLAIN) == 5
    await shop.client.put_many([Insert(PLAIN, "new", key="c")])
    assert await shop.client.requeue(PLAIN, state="cancelled", since="1h") == 4
    with pytest.raises(InvalidRequest, match="a later task has taken it"):
        await shop.client.requeue(PLAIN, state="cancelled", since="1h")
    assert [task.value for task in await shop.client.claim(PLAIN, limit=9)] == [*"abd", "new"]
    assert (await shop.client.task(later.id)).at == later.at


@with_shards
async def test_deletion_previews_dependents_and_what_can_be_undone(shop):
    await shop.client.configure(MAIL, undo="1d")
    await shop.add("a", "b")
    await shop.add("blocked", after=["a"])
    await shop.add("join", queue="/shop/join", after=["a", "b"])
    found = await ask(shop.service, "delete_tasks", queue=MAIL, dry_run=True)
    assert (found.count, found.kept, found.undoable) == (3, 3, 2)
    assert sorted(found.dependents) == ["blocked", "join"]
    await shop.client.delete_tasks(queue=MAIL)
    assert await shop.client.requeue("/shop", state="cancelled", since="1h") == 2
    assert await shop.states("a", "b", "blocked", "join") == [*["waiting"] * 2, *["cancelled"] * 2]


@pytest.mark.parametrize(
    "fields",
    [
        {"queue": MAIL, "force": True},
        {"queue": MAIL, "group": "g"},
        {"path": "/shop", "group": "g"},
    ],
)
async def test_deletion_with_force_or_group_keeps_nothing(shop, fields):
    await shop.client.configure("/shop/*", undo="1d")
    await shop.add("a", group="g")
    reply = await ask(shop.service, "delete_tasks", **fields)
    assert (reply.count, reply.kept, await shop.states("a")) == (1, 0, [])


@pytest.mark.parametrize(
    "fields", [{"path": "/shop", "group": "g"}, {"queue": f"{MAIL}/done/gc=0"}]
)
async def test_deletion_removes_tasks_that_were_kept(shop, fields):
    await shop.client.configure("/shop/*", undo="1d")
    await shop.add("a", group="g")
    await shop.client.delete_tasks(queue=MAIL)
    assert await shop.client.delete_tasks(**fields) == 1
    assert await shop.states("a") == []


@with_shards
@pytest.mark.parametrize("verb", ["delete_tasks", "cancel"])
async def test_setting_undo_needs_no_further_permission(shop, verb):
    await shop.client.configure(PLAIN, undo="1d")
    await shop.client.put(PLAIN, id="a")
    assert (await ask(with_permissions(shop, READ | DELETE), verb, queue=PLAIN)).undoable == 1
    assert await shop.client.requeue(id="a", state="cancelled") == 1


@pytest.mark.parametrize("store", [nodes.MEMORY], indirect=True)
async def test_modify_refuses_reason_deleted_with_own_text_or_other_fields(shop):
    await shop.add("a")
    for fields in ({"cancel": "paid"}, {"cancel": "on request", "priority": 1}, {"err": "no"}):
        change = {"id": "a", "version": 0, "reason_code": "deleted", **fields}
        with pytest.raises(Refusal, match="reserved"):
            await ask(shop.service, "modify", changes=[change])


async def test_requeue_of_cancelled_jobs_needs_since_and_the_upgrade(node, shop):
    with pytest.raises(InvalidRequest, match="needs since"):
        await shop.client.requeue("/shop", state="cancelled")
    node.backend._machine.set_rules(2)
    await shop.add("a")
    assert (await ask(shop.service, "cancel", path="/shop")).undoable == 0
    with pytest.raises(InvalidRequest, match="raftq cluster upgrade"):
        await shop.client.requeue("/shop", state="cancelled", since="1h")


@with_shards
async def test_cancel_in_full_store_deletes_what_it_cannot_keep(node, shop, monkeypatch):
    monkeypatch.setattr(actions, "PAGE_TASKS", 200)
    max_bytes = await fill(node, shop, 3_000)
    (running,) = await shop.client.claim(MAIL)
    outcomes = {result.id: result.outcome for result in await shop.client.jobs.cancel(path="/shop")}
    assert (len(outcomes), outcomes[running.id]) == (3_000, "cancelled")
    assert set(outcomes.values()) == {"cancelled", "deleted"}
    assert node.backend.load().memory_bytes < max_bytes + 200 * CANCELLED_BYTES


@with_shards
async def test_full_store_refuses_to_drop_tasks_that_it_must_keep(node, shop):
    await fill(node, shop, 10)
    with pytest.raises(Refusal, match="force"):
        await ask(with_permissions(shop, READ | CHANGE), "cancel", queue=MAIL)
    await shop.client.configure(MAIL, undo="1d")
    for verb in "delete_tasks", "cancel":
        with pytest.raises(Refusal, match="force") as refused:
            await ask(shop.service, verb, queue=MAIL)
        assert refused.value.code == "store_full"
    assert (await ask(shop.service, "cancel", ids=["j0"])).undoable == 1
    assert await shop.client.requeue(MAIL, state="cancelled", since="1h") == 1
    assert await shop.client.delete_tasks(queue=MAIL, force=True) == 10

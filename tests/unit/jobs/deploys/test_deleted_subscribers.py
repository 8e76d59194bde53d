"""A subscriber that is deleted from the code gets no more copies. That of other code keeps its subscription."""

import asyncio

import pytest
import pytest_asyncio
from tests.support.client.releases import PAID, TAKEOVER_S, fleet_in_memory

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]

MAIL = {"mail": {"on": PAID}}
COMMON = {"cleanup": {"module": "common"}}
HOUR_S = 3_600
WEEK_S = 7 * 24 * HOUR_S


@pytest_asyncio.fixture
async def fleet():
    async with fleet_in_memory() as fleet:
        yield fleet


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (MAIL | {"sync": {}}, {"sync": {}}),
        (MAIL | {"sync": {}}, {"sync": {}, "other": {"module": "other"}}),
        (MAIL | {"sync": {}}, {"sync": {"module": "renamed"}}),
    ],
)
async def test_deleted_subscriber_gets_its_messages_only_after_rollback(fleet, old, new):
    before = await fleet.start(fleet.release(**old))
    after = await fleet.start(fleet.release(**new))
    await fleet.publish_for(90, every_s=10)
    assert fleet.missed("mail") == []
    await before.stop()
    await asyncio.sleep(TAKEOVER_S)
    await fleet.publish_for(10)
    assert await fleet.client.tasks("/shop/mail") == []
    await after.stop()
    await fleet.start(fleet.release(**old))
    await fleet.publish_for(3)
    assert fleet.missed("mail") == []


@pytest.mark.parametrize(
    ("functions", "module", "other", "options"),
    [
        pytest.param(MAIL | {"a": {}}, "shop", {"b": {}}, {}, id="another program"),
        pytest.param(MAIL | COMMON, "billing", {"b": {}} | COMMON, {}, id="the same library"),
        pytest.param(MAIL | COMMON, "shop", COMMON, {}, id="only the library"),
        pytest.param(MAIL | COMMON, "shop", {"b": {}} | COMMON, {}, id="equal module names"),
        pytest.param(MAIL | {"a": {}}, "shop", {"a": {}}, {"only": ["a"]}, id="only"),
        pytest.param(
            MAIL | {"a": {}}, "shop", {"mail": {"external": True}, "a": {}}, {}, id="stub"
        ),
        pytest.param(
            MAIL | {"a": {}}, "shop", {"a": {"pool": "gpu"}}, {"pools": ["gpu"]}, id="another pool"
        ),
    ],
)
async def test_subscriber_without_worker_keeps_subscription_beside_other_code(
    fleet, functions, module, other, options
):
    await (await fleet.start(fleet.release(**functions))).stop()
    await fleet.start(fleet.release(module, **other), **options)
    await asyncio.sleep(130)
    assert await fleet.subscribers() == ["mail"]


async def test_deleted_subscriber_ends_although_its_pool_is_gone(fleet):
    old = fleet.release(mail={"on": PAID, "pool": "gpu"}, sync={})
    for pool in ("default", "gpu"):
        await (await fleet.start(old, pools=[pool])).stop()
    await fleet.start(fleet.release(sync={}))
    await asyncio.sleep(TAKEOVER_S)
    assert await fleet.subscribers() == []


async def test_deleted_function_keeps_subscription_of_operator(fleet):
    await fleet.client.subscriptions.add(PAID, "/shop/mail")
    await (await fleet.start(fleet.release(**MAIL, sync={}))).stop()
    await fleet.start(fleet.release(sync={}))
    await asyncio.sleep(TAKEOVER_S)
    assert await fleet.subscribers() == ["mail"]


async def leave_copy_for(fleet, seconds):
    """Subscribe ``mail``, and let one of its copies wait without any worker."""
    await (await fleet.start(fleet.release(**MAIL, **COMMON))).stop()
    await fleet.publish_for(1)
    fleet.skipped_ms += seconds * 1_000


@pytest.mark.parametrize(
    ("new", "options"),
    [
        pytest.param({"send": {"on": PAID}}, {}, id="renamed"),
        pytest.param(COMMON, {}, id="module deleted"),
        pytest.param(COMMON, {"only": ["cleanup"]}, id="only"),
    ],
)
async def test_subscriber_that_may_be_deleted_is_held_once_a_copy_has_waited_for_a_week(
    fleet, new, options
):
    await leave_copy_for(fleet, WEEK_S - HOUR_S // 2)
    await fleet.start(fleet.release(**new), **options)
    await asyncio.sleep(130)
    assert "mail" in await fleet.subscribers()
    await asyncio.sleep(HOUR_S)
    await fleet.publish_for(3)
    assert len(await fleet.client.tasks("/shop/mail")) == 1
    await fleet.start(fleet.release(**MAIL))
    await asyncio.sleep(TAKEOVER_S)
    assert fleet.missed("mail") == []


@pytest.mark.parametrize(
    ("functions", "options"),
    [
        pytest.param(MAIL | COMMON, {"only": ["cleanup"]}, id="not selected"),
        pytest.param({"mail": {"external": True}} | COMMON, {}, id="stub"),
    ],
)
async def test_subscriber_in_the_code_keeps_subscription_after_a_week(fleet, functions, options):
    await leave_copy_for(fleet, WEEK_S + HOUR_S)
    await fleet.start(fleet.release(**functions), **options)
    assert await fleet.subscribers() == ["mail"]


async def test_paused_subscriber_keeps_subscription_after_a_week(fleet):
    await fleet.client.configure("/shop/mail", paused=True)
    await leave_copy_for(fleet, WEEK_S + HOUR_S)
    await fleet.start(fleet.release(**COMMON))
    assert await fleet.subscribers() == ["mail"]


async def test_subscriber_that_is_a_week_behind_keeps_subscription_between_its_workers(fleet):
    await leave_copy_for(fleet, WEEK_S + HOUR_S)
    await fleet.client.configure("/shop/mail", paused=True)
    await (await fleet.start(fleet.release(**MAIL))).stop()
    await fleet.client.configure("/shop/mail", paused=False)
    await fleet.start(fleet.release(**COMMON))
    assert await fleet.subscribers() == ["mail"]


async def test_subscriber_in_doubt_keeps_subscription_while_the_nodes_cannot_hold_it():
    async with fleet_in_memory(log_format=2) as fleet:
        await leave_copy_for(fleet, WEEK_S + HOUR_S)
        await fleet.start(fleet.release(**COMMON))
        await asyncio.sleep(130)
        assert await fleet.subscribers() == ["mail"]

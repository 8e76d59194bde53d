"""``owed`` counts only in the topic in which the relay has written it, so a move cannot choose subscribers."""

import asyncio

import pytest
from tests.support.in_process.services import ask, token
from tests.support.in_process.topics import MAIL, PAID, POINTS, topic_node

pytestmark = pytest.mark.asyncio
OTHER = "/shop/raftq-topics/refunded"


@pytest.mark.parametrize(("topic", "points"), [(OTHER, [1, 2, 2]), (PAID, [1, 2])])
async def test_moved_message_reaches_all_subscribers_of_another_topic(topic, points):
    async with topic_node() as node:
        for queue in (MAIL, POINTS):
            await node.ask("subscribe", topic=OTHER, queue=queue)
        await node.subscribe(MAIL, POINTS)
        await node.ask("configure", pattern=MAIL, max_tasks=1)
        await node.publish(1)
        await node.publish(2)
        owner = token(node.service, "shop", "all:/shop/*")
        assert (await ask(owner, "move_tasks", queue=PAID, to="/shop/aside")).count == 1
        await node.ask("configure", pattern=MAIL)
        (task,) = await node.tasks("/shop/aside")
        move = {"id": task.id, "version": task.version, "queue": topic, "delay_ms": 0}
        await ask(owner, "modify", changes=[move])
        await asyncio.sleep(5)  # the lane of the full subscriber rests
        assert (await node.values(MAIL), await node.values(POINTS)) == ([1, 2], points)

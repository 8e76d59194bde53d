"""Tasks that wait for the end of others, as clients see them."""

import pytest

from raftq import Insert, InvalidRequest


@pytest.mark.asyncio
async def test_insert_after_waits_for_dependencies(client):
    first, second = await client.put("q", 1), await client.put("q", 2)
    modified = await client.modify(
        inserts=[
            Insert("r", "last", id="last", after=["next"]),
            Insert("r", "next", id="next", after=[first.id, second.id, "gone"], delay=0),
        ][::-1]
    )
    assert [task.after for task in modified.inserted] == [(first.id, second.id), ("next",)]
    await client.delete(first)
    assert await client.claim("r") == []
    await client.move(second, "q/done/gc=0")
    for value in ("next", "last"):
        (task,) = await client.claim("r", limit=2)
        assert (task.value, task.after) == (value, ())
        await client.delete(task)


@pytest.mark.asyncio
async def test_page_after_lists_dependents(client):
    parent, other = await client.put("q"), await client.put("q")
    waiting = [
        (await client.modify(inserts=[Insert(queue, after=[parent.id])])).inserted[0].id
        for queue in ("a", "b", "a", "b", "a")
    ]
    await client.modify(inserts=[Insert("a", after=[other.id])])
    found, cursor = [], "0"
    while cursor:
        page = await client.page(after=parent.id, cursor=cursor, limit=2)
        found += [task.id for task in page.tasks]
        cursor = page.next
    assert sorted(found) == sorted(waiting)
    of_b = await client.page("b", after=parent.id)
    assert {task.id for task in of_b.tasks} == {waiting[1], waiting[3]}
    await client.delete(parent)
    assert (await client.page(after=parent.id)).tasks == []


@pytest.mark.asyncio
async def test_change_with_delay_unblocks_dependent(client):
    parent = await client.put("q")
    modified = await client.modify(inserts=[Insert("r", after=[parent.id])])
    (blocked,) = await client.tasks("r")
    assert blocked.at == modified.inserted[0].at > 10**14
    await client.modify(changes=[blocked.change(delay=0)])
    assert len(await client.claim("r")) == 1


@pytest.mark.asyncio
async def test_change_after_blocks_released_task(client):
    parent = await client.put("q", 1)
    await client.put("r", 2)
    (task,) = await client.claim("r")
    change = task.change(after=[parent.id, "part"], delay=0)
    part = Insert("q", id="part")
    assert (await client.modify(changes=[change], inserts=[part])).changed[0].after == (
        parent.id,
        "part",
    )
    await client.delete(parent)
    assert await client.claim("r") == []
    await client.delete(*await client.tasks(id="part"))
    assert [task.value for task in await client.claim("r")] == [2]
    (task,) = await client.tasks("r")
    with pytest.raises(InvalidRequest, match="with at or lease_ms"):
        await client.modify(changes=[task.change(after=["part"], at=1)])

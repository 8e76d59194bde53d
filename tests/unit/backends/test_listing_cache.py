"""The cache of long listings has a limit."""

import weakref

import pytest

from raftq_cluster.backends.task_pages import MAX_CACHED_LISTINGS, TaskPages


class Listing:
    """Stands for the tasks of a long queue."""

    runs = ()


@pytest.mark.asyncio
@pytest.mark.parametrize(("queues", "kept"), [(1, 1), (20, MAX_CACHED_LISTINGS)])
async def test_task_pages_frees_evicted_listing(queues, kept):
    pages, alive = TaskPages(), weakref.WeakSet()
    for number in range(20):
        listing = Listing()
        alive.add(listing)
        pages._add_to_cache((f"/q{number % queues}", ""), listing)
    assert len(alive) == kept

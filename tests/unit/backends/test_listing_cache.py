"""The cache of long listings has a limit."""

import weakref

import pytest

from raftq_cluster.backends.task_pages import CACHED_LISTINGS_MAX, TaskPages


class Listing:
    """Stands for the tasks of a long queue."""


@pytest.mark.asyncio
@pytest.mark.parametrize(("queues", "kept"), [(1, 1), (20, CACHED_LISTINGS_MAX)])
async def test_a_listing_that_is_dropped_from_the_cache_is_freed(queues, kept):
    pages, alive = TaskPages(), weakref.WeakSet()
    for number in range(20):
        listing = Listing()
        alive.add(listing)
        pages._add_to_cache((f"/q{number % queues}", ""), listing)
    assert len(alive) == kept

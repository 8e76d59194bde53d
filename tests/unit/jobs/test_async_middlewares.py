"""``async def`` middlewares around ``async def`` jobs."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator

import pytest

import raftq
from raftq import App
from raftq.testing import InMemoryApp


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_async_middleware_wraps_async_jobs() -> None:
    other, seen = App("/waits"), list[str]()

    @other.middleware
    async def fresh(job: raftq.CurrentJob) -> AsyncIterator[None]:
        await asyncio.sleep(0)
        seen.append(f"before {job.name}")
        try:
            yield
        except ValueError as error:
            seen.append(f"after {error}")  # forgets to raise it again

    @other.middleware
    def timing(_job: raftq.CurrentJob) -> Iterator[None]:
        seen.append("timing")
        yield

    @other.job(attempts=1)
    async def count(number: int) -> None:
        raise ValueError(number)

    @other.job
    def add(number: int) -> None:
        seen.append(f"add {number}")

    with other.inline():
        with pytest.raises(ValueError, match="1"):
            await count.aenqueue(1)
        await add.aenqueue(2)
    assert seen == ["before count", "timing", "after 1", "timing", "add 2"]


@pytest.mark.parametrize("is_async", [False, True])
def test_middleware_cannot_swallow_system_exit(is_async):
    other = App("/exits")

    @other.middleware
    def swallows(_job: raftq.CurrentJob) -> Iterator[None]:
        with contextlib.suppress(BaseException):
            yield

    def leave() -> None:
        raise SystemExit(3)

    async def aleave() -> None:
        leave()

    function = other.job(attempts=1, keep="1h")(aleave if is_async else leave)
    with InMemoryApp(other) as jobs:
        job = function.enqueue()
        jobs.advance()
        assert job.status().state == "failed"

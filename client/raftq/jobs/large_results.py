"""Encode a large result in a thread, so that the worker's event loop keeps serving other jobs."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from typing import Final, TypeVar

from raftq.jobs.serialization.records import SCALARS, has_more_parts
from raftq.transport.event_loop import DaemonExecutor

T = TypeVar("T")

# A result with more nested items and fields than this is encoded in a thread. Encoding this many takes about 10 ms.
MAX_PARTS_ON_LOOP: Final = 5_000


async def encode_without_blocking(encode: Callable[[object], T], result: object) -> T:
    """Return ``encode(result)``, computed in a thread if the result is large.

    Ignore a cancellation meanwhile, because the job's function has already succeeded and its result must not be lost.
    """
    if type(result) in SCALARS or not _is_large(result):
        return encode(result)
    # Use a new thread, because jobs may occupy all threads of the default executor.
    encoding: asyncio.Future[T] = asyncio.wrap_future(
        DaemonExecutor().submit(copy_context().run, encode, result)
    )
    while not encoding.done():
        with suppress(asyncio.CancelledError):
            await asyncio.wait([encoding])
    return encoding.result()


def _is_large(result: object) -> bool:
    # Inspecting the result can run user code that raises. Ignore that here, because encoding reports the error.
    with suppress(Exception):
        return has_more_parts(result, MAX_PARTS_ON_LOOP)
    return False

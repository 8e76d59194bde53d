"""Call the function of a step in a test, without a workflow."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import msgspec

from raftq.jobs.streams import encode_chunk
from raftq.workflows.attempts import CurrentStep, running_step


@contextmanager
def step(
    *,
    key: str = "test-key",
    attempt: int = 0,
    name: str = "test",
    workflow_id: str = "test-id",
    group: str = "",
) -> Iterator[list[Any]]:
    """Make ``raftq.current_step()`` return a step with these fields, in this thread or asyncio task.

    Yields:
        The list of the chunks that the step emits, as decoded JSON.
    """
    chunks: list[Any] = []

    def emit(chunk: object) -> None:
        chunks.append(msgspec.json.decode(encode_chunk(chunk)))

    token = running_step.set(CurrentStep(key, attempt, name, workflow_id, group, emit))
    try:
        yield chunks
    finally:
        running_step.reset(token)

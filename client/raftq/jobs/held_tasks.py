"""Change a task that a worker may hold. The worker changes it too, whenever it renews the lease."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, Literal, TypeAlias

from raftq.client import AsyncClient
from raftq.errors import DependencyError
from raftq.tasks import Change, Task

TRIES_MAX: Final = 50  # how often a change is tried if it conflicts with other clients' changes
RETRY_PAUSE_S: Final = 0.02  # the pause between two tries

DELETE: Final = "delete"
Decision: TypeAlias = Change | Literal["delete"] | None
"""What to do with a task: a change, ``DELETE``, or None to leave it alone."""


async def change_held(
    client: AsyncClient,
    find: Callable[[], Awaitable[Task]],
    decide: Callable[[Task], Decision],
) -> Task | None:
    """Change a task on behalf of its claimant. Return the task as it was before, or None if nothing was changed.

    ``find`` reads the task, and ``decide`` says what to do with it. Both are called again after a conflict.

    Raises:
        DependencyError: the task has changed during each try.
    """
    for _ in range(TRIES_MAX):
        task = await find()
        action = decide(task)
        if action is None:
            return None
        try:
            await client.modify(
                changes=[action] if isinstance(action, Change) else [],
                deletes=[task] if action == DELETE else [],
                claimant=task.claimant,
            )
        except DependencyError:
            await asyncio.sleep(RETRY_PAUSE_S)
        else:
            return task
    raise DependencyError(f"the task {task.id} has changed during each of {TRIES_MAX} tries")

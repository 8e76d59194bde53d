"""End a job whose task a worker may hold.

A running job cannot just be moved or deleted. Its task must stay until the function has stopped, because otherwise a
new job with the same ``key=`` could run at the same time. So a ``cancel`` request only sets the field
``Task.cancelled``. The worker sees that field when it next renews the lease. It then stops the function and releases
the task. The release ends the job. If the worker dies, the cluster ends the job when the lease expires.

Each renewal by the worker changes the task's version, so :func:`change_held` retries after a conflict.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from raftq.client.async_client import AsyncClient
from raftq.errors import DependencyError
from raftq.model.tasks import Change, Task

MAX_TRIES: Final = 50  # how often a change is tried if it conflicts with other clients' changes
RETRY_PAUSE_S: Final = 0.02  # the backoff after a conflict


async def change_held(
    client: AsyncClient,
    find: Callable[[], Awaitable[Task]],
    decide: Callable[[Task], Change | None],
) -> Task | None:
    """Change a task on behalf of its claimant. Return the task as it was before, or None if nothing was changed.

    ``find`` reads the task, and ``decide`` says what to do with it. Both are called again after a conflict.

    Raises:
        DependencyError: in all ``MAX_TRIES`` tries, the task was changed by someone else after ``find`` had read it.
    """
    for _ in range(MAX_TRIES):
        task = await find()
        action = decide(task)
        if action is None:
            return None
        try:
            await client.modify(changes=[action], claimant=task.claimant)
        except DependencyError:
            await asyncio.sleep(RETRY_PAUSE_S)
        else:
            return task
    raise DependencyError(f"the task {task.id} has changed during each of {MAX_TRIES} tries")

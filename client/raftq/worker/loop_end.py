"""Close the event loop of a worker, even if a handler ignores its cancellation."""

import asyncio
import threading
from typing import Any, Final

CLOSE_S: Final = 5.0  # how long cancelled asyncio tasks have to clean up, e.g. close connections


def close(runner: asyncio.Runner) -> None:
    """Close a runner. If a task ignores its cancellation, leave the loop open, because closing it would hang."""
    if stuck := runner.get_loop().run_until_complete(_cancel_all()):
        threading.Thread(target=_keep_alive, args=(stuck,), daemon=True).start()
    else:
        runner.close()


def _keep_alive(_stuck: object) -> None:
    """Keep stuck tasks referenced, even at exit, when globals are freed. Freeing one could hang in its coroutine."""
    threading.Event().wait()


async def _cancel_all() -> set[asyncio.Task[Any]]:
    """Cancel all other tasks of the event loop, and return those that still run after ``CLOSE_S``."""
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    if not others:
        return set()
    _, stuck = await asyncio.wait(others, timeout=CLOSE_S)
    return stuck

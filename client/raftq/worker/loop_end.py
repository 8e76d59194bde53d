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
    """Keep stuck tasks referenced from a daemon thread's frame, which Python does not free even at exit.

    Freeing a task throws GeneratorExit into its coroutine, which could ignore that too, and hang.
    """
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

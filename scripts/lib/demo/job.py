"""The job's driver: fills the queue, monitors progress, kills a worker, and detects completion.

All it knows of the work's state is what the queues say. A file's task turns into a partial result, or
moves to the dead-letter queue, in one step, and so does a merge; so at each moment

    files inserted = waiting files + files in partial results + files in the dead-letter queue

and the job is done when no file waits and one partial result is left. Workers do not report completion, so a crash
cannot lose such a report.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from demo.counting import Partial
from demo.queues import DEAD_LETTERS, FILES, PARTIALS
from demo.workers import WorkerPool, WorkerProcess
from raftq import AsyncClient, DependencyError, Insert, Task

MAPPERS: Final = 3
REDUCERS: Final = 2
POLL_S: Final = 0.1
POLLS_PER_LINE: Final = 8
TIME_LIMIT_S: Final = 150.0  # the job takes about a tenth of this on two cores


@dataclass(frozen=True, kw_only=True, slots=True)
class Progress:
    """What the queues hold at one log index."""

    waiting: int
    partials: int
    dead_lettered: int

    @property
    def is_done(self) -> bool:
        return self.waiting == 0 and self.partials == 1


@dataclass(frozen=True, kw_only=True, slots=True)
class Finished:
    """The outcome of the demo job."""

    result: Partial
    dead_lettered: Sequence[Task]
    abandoned: Sequence[Task]  # what the killed worker held
    took_s: float

    @property
    def lost_leases(self) -> int:
        """How many leases on files have expired, including on files that were dead-lettered."""
        # Each failed attempt of a dead-lettered task used one claim. Its other claims ended in an expired lease.
        failed = sum(task.claims - task.attempt for task in self.dead_lettered)
        return self.result.lost_leases + failed


async def run(
    url: str,
    paths: Sequence[Path],
    log_dir: Path,
    say: Callable[[str], None],
    disturb: Callable[[], Awaitable[None]] | None = None,
) -> Finished:
    """Insert the files, run the whole job, and report progress through ``say``.

    ``disturb`` is called once in the middle of it.

    Raises:
        TimeoutError: it did not end in ``TIME_LIMIT_S``.
        WorkerDiedError: a worker exited unexpectedly.
    """
    clock = asyncio.get_running_loop().time
    async with AsyncClient(url) as client, asyncio.timeout(TIME_LIMIT_S):
        begin_s = clock()
        say(f"{len(paths)} files go through {FILES}; a mapper and {REDUCERS} reducers start")
        with WorkerPool(url, log_dir) as pool:
            victim = pool.start("mapper", "mapper-1")
            for n in range(REDUCERS):
                pool.start("reducer", f"reducer-{n + 1}")
            monitor = Monitor(client, pool, len(paths), say)
            await monitor.insert(paths[: len(paths) // 10])
            await monitor.until(lambda progress: not progress.waiting)
            # Freeze the idle mapper before inserting more, so that its waiting claim gets a file that it cannot finish.
            victim.freeze()
            await monitor.insert(paths[len(paths) // 10 :])
            abandoned = await kill_at_work(client, pool, victim)
            say(
                f"killed {victim.name} (kill -9, process {victim.pid}) with"
                f" {len(abandoned)} claimed task: one of {MAPPERS} new mappers gets it when its lease expires"
            )
            for n in range(MAPPERS):
                pool.start("mapper", f"mapper-{n + 2}")
            if disturb is not None:
                await monitor.until(lambda progress: progress.waiting <= len(paths) // 3)
                await disturb()
            await monitor.until(lambda progress: progress.is_done)
            took_s = clock() - begin_s
        (last,) = await client.tasks(PARTIALS)
        return Finished(
            result=last.value_as(Partial),
            dead_lettered=await client.tasks(DEAD_LETTERS),
            abandoned=abandoned,
            took_s=took_s,
        )


class Monitor:
    """Inserts files, polls the queues, and reports progress."""

    def __init__(
        self, client: AsyncClient, pool: WorkerPool, files: int, say: Callable[[str], None]
    ) -> None:
        self._client = client
        self._pool = pool
        self._files = files
        self._inserted = 0
        self._say = say

    async def insert(self, paths: Sequence[Path]) -> None:
        """Add files to the job."""
        await self._client.put_many(Insert(FILES, str(path)) for path in paths)
        self._inserted += len(paths)

    async def until(self, is_reached: Callable[[Progress], bool]) -> None:
        """Poll the queues until ``is_reached`` returns True. Raises ``WorkerDiedError`` if a worker dies meanwhile."""
        polls = 0
        while not is_reached(progress := await poll(self._client)):
            self._pool.check()
            if polls % POLLS_PER_LINE == 0:
                self._say(self._describe(progress))
            polls += 1
            await asyncio.sleep(POLL_S)
        self._say(self._describe(progress))

    def _describe(self, progress: Progress) -> str:
        counted = self._inserted - progress.waiting - progress.dead_lettered
        return (
            f"{counted:5} of {self._files} files counted, {progress.partials:3} partial results,"
            f" {progress.dead_lettered} in the dead-letter queue"
        )


async def poll(client: AsyncClient) -> Progress:
    """Count what is in the queues, in one consistent read."""
    tasks = dict.fromkeys((FILES, PARTIALS, DEAD_LETTERS), 0)
    for queue in await client.queues(exact=list(tasks)):
        tasks[queue.name] = queue.tasks
    return Progress(
        waiting=tasks[FILES], partials=tasks[PARTIALS], dead_lettered=tasks[DEAD_LETTERS]
    )


async def kill_at_work(client: AsyncClient, pool: WorkerPool, worker: WorkerProcess) -> list[Task]:
    """Kill a worker at a moment when it holds a task; return what it held.

    It is frozen first, so that it does not finish while we look, and resumed if it holds nothing.
    Returns an empty list if no files are left.
    """
    while True:
        worker.freeze()
        held = await still_held(client, worker)
        if held or not (await poll(client)).waiting:
            pool.kill(worker)
            return held
        worker.thaw()
        await asyncio.sleep(POLL_S)


async def still_held(client: AsyncClient, worker: WorkerProcess) -> list[Task]:
    """What a frozen worker holds, and will hold until its lease expires.

    The worker may have sent a commit just before it froze. To detect that, send a modify that only depends on the
    tasks: it follows the commit in the log, and fails if a task has changed.
    """
    held = await client.tasks(FILES, claimant=worker.name)
    try:
        if held:
            await client.modify(depends=held)
    except DependencyError:
        return []
    return held

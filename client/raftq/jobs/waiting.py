"""``as_completed``: wait for many jobs by polling them in batches. One long poll per job would overload a node."""

from collections.abc import AsyncIterator, Iterable, Iterator
from functools import partial
from math import inf
from typing import Any, Final, TypeVar

from raftq.client.async_client import AsyncClient
from raftq.client.sync_client import bridge_of
from raftq.errors import RaftqError
from raftq.jobs.definition import JobApp, app_state
from raftq.jobs.handles import Job, check_may_wait, ref_of
from raftq.model.tasks import Task
from raftq.transport.clock import SYSTEM_CLOCK
from raftq.wire.durations import Duration, duration_s
from raftq.wire.names import queues_of

J = TypeVar("J", bound=Job[Any])

JOBS_PER_POLL: Final = 256
MAX_READS_PER_S: Final = 1_500  # the maximum rate at which unfinished jobs are read
MIN_PAUSE_S: Final = 0.02  # the shortest pause between polls; pauses get longer while no job ends
MAX_PAUSE_S: Final = 1.0


def as_completed(jobs: Iterable[J], timeout: Duration | None = None) -> "AsCompleted[J]":
    """Yield each of these jobs or workflows when it has finished, has failed permanently, or was cancelled.

    The iterator works with ``for`` and ``async for``, and has a length for tqdm. It yields the handles that you pass,
    in no particular order. A handle that you pass twice is yielded twice. ``timeout`` counts from this call.

    The iterator polls 256 jobs at a time, at least once a second, and faster while jobs keep ending. Once a poll has
    succeeded, the iterator keeps polling through outages.

    A job that does not exist, for example because it was replaced or is not kept, is yielded too. Its ``result()``
    raises ``JobNotFound``.

    Raises:
        TimeoutError: ``timeout`` has passed, and some jobs have not ended or their state could not be read. The jobs
            are not cancelled.
        Reject: the caller is itself a job, and a job must not wait for other jobs.
    """
    return AsCompleted(jobs, inf if timeout is None else duration_s(timeout))


class AsCompleted(Iterator[J], AsyncIterator[J]):
    """The iterator that ``as_completed`` returns. An error or a cancellation during a poll loses no job."""

    def __init__(self, jobs: Iterable[J], timeout_s: float) -> None:
        # The jobs that have not been yielded yet. They are keyed by position, because a handle can be listed twice.
        self._pending = dict(enumerate(jobs))
        self._total = len(self._pending)
        self._ended: list[int] = []
        self._deadline = SYSTEM_CLOCK.monotonic() + timeout_s
        self._next_poll_at = -inf
        self._has_response = False
        self._polls = self._plan_polls()

    def __len__(self) -> int:
        return self._total

    def __next__(self) -> J:
        while self._pending and not self._ended:
            app, jobs = self._next_poll()
            self._ended = bridge_of(app.client).run(partial(self._poll, jobs))
        if not self._ended:
            raise StopIteration
        return self._pending.pop(self._ended.pop(0))

    async def __anext__(self) -> J:
        while self._pending and not self._ended:
            app, jobs = self._next_poll()
            self._ended = await bridge_of(app.client).arun(partial(self._poll, jobs))
        if not self._ended:
            raise StopAsyncIteration
        return next(self)

    def _next_poll(self) -> tuple[JobApp, dict[int, J]]:
        if poll := next(self._polls, None):
            return poll
        job = next(iter(self._pending.values()))
        left = len(self._pending)
        test = app_state(job.function.app).in_memory
        hint = "; in a test, call InMemoryApp.advance()" if test and not test.inline_runner else ""
        raise TimeoutError(f"{left} of {self._total} jobs have not ended yet, such as {job}{hint}")

    def _plan_polls(self) -> Iterator[tuple[JobApp, dict[int, J]]]:
        """Yield the app and the jobs for each poll, cycling through the pending jobs until the timeout expires."""
        apps = dict.fromkeys(job.function.app for job in self._pending.values())
        tests = [test for app in apps if (test := app_state(app).in_memory)]
        last_end_at = now = SYSTEM_CLOCK.monotonic()
        while True:
            began_at = now
            for app in apps:
                jobs = [(at, job) for at, job in self._pending.items() if job.function.app is app]
                for start in range(0, len(jobs), JOBS_PER_POLL):
                    yield app, (polled := dict(jobs[start : start + JOBS_PER_POLL]))
                    now = SYSTEM_CLOCK.monotonic()
                    left = len(polled.keys() & self._pending.keys())
                    last_end_at = now if left < len(polled) else last_end_at
                    pause_s = max(MIN_PAUSE_S, left / MAX_READS_PER_S, (now - last_end_at) / 4)
                    self._next_poll_at = now + min(pause_s, MAX_PAUSE_S)
            is_stalled_test = any(began_at - last_end_at > test.max_wait_s for test in tests)
            if began_at >= self._deadline or is_stalled_test:
                return

    async def _poll(self, jobs: dict[int, J], client: AsyncClient) -> list[int]:
        """Return the positions of those jobs that have ended."""
        await SYSTEM_CLOCK.sleep_until(min(self._next_poll_at, self._deadline))
        ids = {ref_of(job).id for job in jobs.values()}
        ended = []
        try:
            tasks = {task.id: task for task in await client.tasks(id=ids, omit_values=True)}
            ended = [at for at, job in jobs.items() if await _has_ended(client, job, tasks)]
        except RaftqError as error:
            if not (error.retryable and self._has_response):
                raise
            if SYSTEM_CLOCK.monotonic() >= self._deadline:
                raise TimeoutError(f"the state of the jobs is unknown: {error}") from error
        self._has_response = True
        return ended


async def _has_ended(client: AsyncClient, job: Job[Any], tasks: dict[str, Task]) -> bool:
    ref = ref_of(job)
    queue = job.function.queue
    task = tasks.get(ref.id)
    if ref.is_by_key and (task is None or task.queue != queue or task.cancelled):
        # The handle identifies its job by key, and we know of no active job with that key. A newer job may have taken
        # the key, so look it up.
        task = await ref.look_up(client)
    if task is None or task.queue not in queues_of(queue):
        ref.check_is_sent()
        has_ended = True
    else:
        has_ended = task.queue != queue or bool(task.cancelled)
    check_may_wait(job, is_decided=has_ended)
    return has_ended

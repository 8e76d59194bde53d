"""The interfaces through which the lower modules of this package use the upper ones, without importing them.

``JobFunction`` implements :class:`JobDefinition`, ``App`` implements :class:`JobApp`, and ``Run`` implements
:class:`ActiveRun`. ``raftq.testing`` attaches an :class:`InMemory` to an app.
"""

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, ClassVar, Final, Protocol

from raftq.client.sync_client import Client
from raftq.jobs.config import JobConfig
from raftq.jobs.serialization.arguments import Arguments
from raftq.model.tasks import Insert, Task


class InlineRunner(Protocol):
    """Runs the jobs of an app within ``app.inline()``."""

    def run_ready(self) -> None:
        """Run jobs until none is ready, and raise the error of the first one that has failed."""
        ...

    async def arun_ready(self) -> None:
        """The same as :meth:`run_ready`, in the running event loop."""
        ...


@dataclass(slots=True)
class InMemory:
    """The in-memory cluster that replaces an app's nodes during a test."""

    client: Client
    max_wait_s: float  # caps the timeout of ``Job.result``, so that a test fails fast
    run_ready: Callable[[], None]  # runs the jobs that are due, unless a worker is running
    inline_runner: InlineRunner | None = None


class JobApp(Protocol):
    """What jobs use of their app."""

    path: str
    _in_memory: InMemory | None
    _around_enqueue: Callable[[Any, Insert], AbstractContextManager[None]]

    @property
    def client(self) -> Client: ...

    @property
    def functions(self) -> Mapping[str, "JobDefinition"]: ...


class JobDefinition(Protocol):
    """A function with ``@app.job``: its names, options and argument codec."""

    app: JobApp
    function: Callable[..., Any]
    name: str
    queue: str
    dead_letter_queue: str
    _config: JobConfig
    _arguments: Arguments
    _is_workflow: ClassVar[bool]

    def _keep_ms(self) -> int | None: ...


class RunningJob(Protocol):
    """What an enqueue or a wait inside a job uses of that job."""

    id: str
    name: str
    task: Task
    enqueued: set[str]

    def add_follow_up(self, job: Any, insert: Insert) -> None: ...


class ActiveRun(Protocol):
    """A run of a job. It creates both objects on demand, because few functions need them."""

    def state(self) -> RunningJob: ...

    def current_job(self) -> Any: ...


active_run: Final = ContextVar[ActiveRun | None]("raftq_active_run", default=None)


def inline_runner(app: JobApp) -> InlineRunner | None:
    """Return the runner of an app within ``app.inline()``, and otherwise None."""
    return None if app._in_memory is None else app._in_memory.inline_runner

"""The internal state of apps and job functions, and the protocols that the modules of this package share.

An ``App`` has an :class:`AppState`, and a ``JobFunction`` has a :class:`JobSpec`. ``raftq.testing`` attaches an
:class:`InMemory` to an app.

The protocols let low-level modules use high-level classes without importing them. ``JobFunction`` implements
:class:`JobDefinition`, ``App`` implements :class:`JobApp`, and ``Run`` implements :class:`ActiveRun`.
"""

from asyncio import AbstractEventLoop
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, ClassVar, Final, Protocol, TypeAlias, TypedDict

from raftq.client.sync_client import Client
from raftq.errors import MisuseError
from raftq.jobs.config import JobConfig
from raftq.jobs.limits.costs import Estimator
from raftq.jobs.limits.limit import Budget, Limit
from raftq.jobs.serialization.arguments import Arguments
from raftq.model.tasks import Insert, Task

HeaderHook: TypeAlias = Callable[[Any], Mapping[str, str | None] | None]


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
    # Runs the due jobs, unless a worker is running. Its argument is the caller's event loop, if the caller is async.
    run_ready: Callable[[AbstractEventLoop | None], Awaitable[None]]
    inline_runner: InlineRunner | None = None


IN_MEMORY_BLOCKS: Final[list[InMemory]] = []  # the open blocks of ``InMemoryApp`` and ``inline``


class AppState:
    """The client of an app, and the hooks that run around its jobs."""

    def __init__(
        self, path: str, nodes: str | Sequence[str] | Client | None, timeout_s: float
    ) -> None:
        self._path = path
        self.nodes = nodes
        """The ``url`` argument of the app. None means ``RAFTQ_URL``, or a node on this machine."""
        self.log_level: int | None = None
        self.release = ""
        self.middlewares: list[Callable[[Any], Any]] = []
        # The resources that workers open at startup, as tuples of (worker pool, resource name, resource).
        self.pool_resources: list[tuple[str, str, Any]] = []
        self.limits: dict[str, Limit | Budget] = {}  # by path
        self.workers: set[object] = set()  # those that are running in this process
        self.header_hooks: list[HeaderHook] = []
        self.in_memory: InMemory | None = None
        """Set by ``raftq.testing`` while an in-memory cluster replaces the nodes."""
        self._timeout_s = timeout_s
        self._given_client = nodes if isinstance(nodes, Client) else None
        # Otherwise the first of these is the app's client. Threads that race may add more, which never connect. A lock
        # would prevent that, but a forked child could inherit it while it is held.
        self._clients: list[Client] = []

    @property
    def client(self) -> Client:
        if (in_memory := self.in_memory) is not None:
            return in_memory.client
        if self._given_client is not None:
            return self._given_client
        if IN_MEMORY_BLOCKS:
            raise MisuseError(
                f"a test keeps other apps in memory, but {self._path or '/'} would use real nodes:"
                " pass it to InMemoryApp too, or enter its inline(); to use real nodes, set its app.client"
            )
        if not self._clients:
            assert not isinstance(self.nodes, Client)
            self._clients.append(Client(self.nodes, timeout=self._timeout_s))
        return self._clients[0]

    @client.setter
    def client(self, client: Client) -> None:
        # A test that has patched the client sets the app's own one again at its end.
        self._given_client = None if client in self._clients else client

    def adopt_client(self, client: Client) -> None:
        """Use a worker's client for the app's own requests, unless the app has a URL or a client already."""
        if not (self._clients or self._given_client or self.in_memory) and self.nodes is None:
            self._given_client = client


class JobApp(Protocol):
    """The part of the ``App`` interface that this package needs."""

    path: str
    _state: AppState

    @property
    def client(self) -> Client: ...

    @property
    def functions(self) -> Mapping[str, "JobDefinition"]: ...


def app_state(app: JobApp) -> AppState:
    """Return the internal state of an app."""
    return app._state  # noqa: SLF001 - other modules get the private field only here


def log_level_of(function: "JobDefinition") -> int | None:
    """Return the minimum level at which a function's log lines are stored, or None if no lines are stored."""
    return None if spec_of(function).config.history_ms == 0 else app_state(function.app).log_level


class CallOptions(TypedDict, total=False):
    """The arguments of ``JobFunction.options``, with times converted to numbers.

    Options that are not set have no key.
    """

    key: str
    replace: bool
    delay_s: float
    max_delay_s: float
    at_ms: int  # since the epoch
    after: list[Any]  # the ``Job`` handles to wait for
    after_any_end: bool
    priority: int
    group: str
    keep_ms: int
    expires_ms: int
    history: bool
    headers: dict[str, str]
    connection: Any


class JobSpec:
    """A job function's decorator options and argument codec.

    ``JobFunction.options`` returns copies of the function, which all share one ``JobSpec``.
    """

    is_workflow: ClassVar[bool] = False

    def __init__(self, config: JobConfig, arguments: Arguments) -> None:
        self.config = config
        self.arguments = arguments
        self.estimate: Estimator | None = None  # None without ``cost=``
        self.topics: dict[str, JobDefinition] = {}  # the declarations in ``on=``, by queue
        # Whether ``RunState._drop_duplicate`` has warned that a job enqueued its own key with other arguments. That
        # warning is logged only once for each function.
        self.has_warned_of_own_key = False
        self.subscribers: list[
            str
        ] = []  # of a topic: the queues that this program subscribes to it

    def final_insert(self, insert: Insert) -> Insert:
        """Return the insert of a new job unchanged. The subclass for workflows overrides this to adjust the insert."""
        return insert


class JobDefinition(Protocol):
    """A function with ``@app.job``: its names, options and argument codec."""

    app: JobApp
    function: Callable[..., Any]
    name: str
    queue: str
    dead_letter_queue: str
    _spec: JobSpec
    _options: CallOptions


def spec_of(function: JobDefinition) -> JobSpec:
    """Return the configuration and the argument codec of a function."""
    return function._spec  # noqa: SLF001 - other modules get the private field only here


def options_of(function: JobDefinition) -> CallOptions:
    """Return the call options that were set with ``function.options(...)``."""
    return function._options  # noqa: SLF001 - other modules get the private field only here


def kept_for_ms(function: JobDefinition) -> int | None:
    """Return how long a job with the function's options is kept when it has finished; None if it is deleted at once."""
    return options_of(function).get("keep_ms", spec_of(function).config.keep_ms)


class RunningJob(Protocol):
    """The data of a running job. The methods ``enqueue`` and ``result`` need it when that job calls them."""

    id: str
    name: str
    task: Task
    enqueued: set[str]

    def holds_key(self, queue: str, key: str) -> bool: ...

    def add_follow_up(self, job: Any, insert: Insert) -> None: ...

    def store(self, name: str, value: object) -> None: ...

    def after_commit(self, callback: Callable[[Any, BaseException | None], None]) -> None: ...


class ActiveRun(Protocol):
    """A run of a job. Its ``RunningJob`` and ``CurrentJob`` objects are created lazily, because few jobs use them."""

    def state(self) -> RunningJob: ...

    def current_job(self) -> Any: ...

    # In a batch job, several jobs share one function call. ``states`` and ``current_jobs`` then return one item for
    # each job, while ``state`` returns only the first job's state.
    def states(self) -> Sequence[RunningJob]: ...

    def current_jobs(self) -> Any: ...


class CollectingBatch(Protocol):
    """An open ``with app.batch()`` block."""

    def add(self, job: Any, insert: Insert) -> bool: ...

    def has(self, app: JobApp, queue: str, key: str = "") -> bool: ...


current_batch: Final = ContextVar[CollectingBatch | None]("raftq_batch", default=None)
"""The batch of the innermost open ``with app.batch()`` block, or None outside such a block."""
awaiting_loop: Final = ContextVar[AbstractEventLoop | None]("raftq_awaiting_loop", default=None)
"""While an ``async`` method of ``Job`` runs, the event loop of the code that awaits the method."""
active_run: Final = ContextVar[ActiveRun | None]("raftq_active_run", default=None)


def is_in_memory(app: JobApp) -> bool:
    """Return whether a test runs the app, with ``InMemoryApp`` or inline. No job may then reach a real cluster."""
    return app_state(app).in_memory is not None


def inline_runner(app: JobApp) -> InlineRunner | None:
    """Return the runner of an app within ``app.inline()``, and otherwise None."""
    in_memory = app_state(app).in_memory
    return None if in_memory is None else in_memory.inline_runner

"""Run a program as a workflow in simulated time, with a fault at one write of its workers.

Mail, cancellations of jobs and the replacement of a worker take no time. So a fault must not even change when the parts
of a program end.
"""

import asyncio
import selectors
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, Literal, Protocol, TypeVar
from unittest import mock

import raftq
from raftq.testing.memory import MemoryQueue, _MemoryTransport
from raftq.wire import workflows as wire
from raftq.worker import worker
from raftq.workflows import WorkflowReport, definition, runner, store
from raftq.workflows.values import to_raw
from tests.workflows.programs import PlainFlow, Program, World, app_of, interpret, signal_value

T = TypeVar("T")
Fault = Literal["dies before", "dies after", "loses its leases", "loses the response", "drains"]
# The faults that change no times. A draining worker does, because it begins no steps while it finishes the running ones.
FAULTS: Final[tuple[Fault, ...]] = (
    "dies before",
    "dies after",
    "loses its leases",
    "loses the response",
)

START_MS: Final = 1_700_000_000_000
MAX_S: Final = 1_500  # no program takes longer
LEASE_S: Final = 10_000


class _VirtualLoop(asyncio.SelectorEventLoop):
    """Moves its clock instead of waiting."""

    def __init__(self) -> None:
        self.now = 0.0
        selector = selectors.SelectSelector()
        selector.select = self._pass_time  # type: ignore[method-assign]
        super().__init__(selector)

    def _pass_time(self, timeout: float | None = None) -> list[Any]:
        assert timeout is not None, "all tasks wait for each other"
        self.now += timeout or 1e-9
        return []

    def time(self) -> float:
        return self.now


class _Clock:
    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()

    def monotonic(self) -> float:
        return self._loop.time()

    def time_ms(self) -> int:
        return START_MS + round(self.monotonic() * 1_000)

    async def sleep(self, delay_s: float) -> None:
        # The backoff of a commit takes no time either.
        await asyncio.sleep(delay_s if delay_s > 0.1 else 1e-6)

    async def sleep_until(self, at_s: float) -> None:
        await asyncio.sleep(max(1e-6, min(at_s - self.monotonic(), 1e6)))


def _simulate(coroutine: Coroutine[Any, Any, T]) -> T:
    with asyncio.Runner(loop_factory=_VirtualLoop) as loop:
        return loop.run(coroutine)


def run_plain(program: Program) -> list[Any]:
    """Return the result of a program on plain asyncio."""

    async def run() -> list[Any]:
        flow = PlainFlow()
        for number, (at, name) in enumerate(program.mail):
            asyncio.get_running_loop().call_at(at, flow.send, name, signal_value(number))
        return await interpret(World(program).interpreter(flow), program.root)

    return _simulate(run())


class _Connection(_MemoryTransport):
    """A worker, and its connection to the cluster."""

    def __init__(self, run: "Run", app: raftq.App) -> None:
        super().__init__(run.queue)
        self._run, self.app = run, app
        self.is_dead = self.is_leaving = False
        self.client = raftq.AsyncClient(transport=self, clock=run.clock)
        self.worker = app.worker(client=self.client, concurrency=100, lease=LEASE_S, drain=MAX_S)
        self.worker.background = None
        run.apps_by_worker[self.client.claimant] = app
        self.serving = asyncio.create_task(self.worker.serve())

    async def call(self, verb: str, document: Any, *args: Any, **kwargs: Any) -> Any:
        fault = self._run.fault_at_write() if verb == "modify" and not self.is_dead else None
        if fault in ("dies before", "loses its leases"):
            await self._run.replace_worker(self, is_dead=fault == "dies before")
        if fault == "drains":
            self._run.drain_worker(self)
        if self.is_dead:
            raise asyncio.CancelledError
        try:
            response = await super().call(verb, document, *args, **kwargs)
            if verb == "modify":
                await self._run.announce(document)
        finally:
            if fault == "dies after":
                await self._run.replace_worker(self, is_dead=True)
        if self.is_dead:
            raise asyncio.CancelledError
        if fault == "loses the response":  # a real transport then sends the request again
            response = (await super().call(verb, document, *args, **kwargs))._replace(
                is_first_try=False
            )
        return response


class Deploys(Protocol):
    """Replaces the code of the workers during a run (:mod:`tests.workflows.releases`)."""

    def first_app(self, world: World, *, may_fail: bool) -> raftq.App: ...

    async def roll_out(self, run: "Run") -> None: ...

    async def send_signals(self, run: "Run") -> None: ...

    async def collect(self, run: "Run") -> None: ...


class Run:
    """Runs a program. With ``requeues``, the workflow may fail, and is then requeued in a repaired world.

    With ``fork_at``, from 0 to 1, it is forked after its end, so far through its steps. A subclass can act on the
    workflow in other ways, in ``_drive``.
    """

    def __init__(
        self,
        program: Program,
        fault: Fault | None = None,
        position: int = 0,
        *,
        requeues: bool = False,
        fork_at: float | None = None,
        world: World | None = None,
        key: str = "",
        deploys: Deploys | None = None,
    ) -> None:
        self.world, self._key = world or World(program), key
        first_app = partial(app_of, program) if deploys is None else deploys.first_app
        self.app = first_app(self.world, may_fail=requeues)
        self.apps_by_worker: dict[str, raftq.App] = {}
        self._deploys, self._deployed = deploys, [self.app]
        self._rollout: asyncio.Task[None] | None = None
        self.writes = 0
        self.reports: list[
            WorkflowReport
        ] = []  # at its end, and again after the requeue or the fork
        self.journal: list[wire.Entry] = []
        self.program, self._fault, self._position = program, fault, position
        self._requeues, self._fork_at = requeues, fork_at
        self._connections: list[_Connection] = []
        self._runners: list[runner.Runner] = []
        self._takeovers: list[asyncio.Task[None]] = []
        with (
            mock.patch.object(definition, "Runner", self._new_runner),
            mock.patch.object(runner, "POLL_S", MAX_S),
            mock.patch.object(worker, "PROBE_INTERVAL_S", MAX_S),
        ):
            _simulate(self._main())

    @property
    def outcome(self) -> tuple[str, Any]:
        return self.reports[-1].state, self.reports[-1].result

    def _new_runner(self, *args: Any) -> runner.Runner:
        self._runners.append(runner.Runner(*args))
        return self._runners[-1]

    def fault_at_write(self) -> Fault | None:
        self.writes += 1
        return self._fault if self.writes == self._position else None

    async def announce(self, request: Any) -> None:
        """Tell the workers about mail and cancelled jobs, which they would notice only later."""
        if any(doc.secondary_key for doc in request.doc_inserts):
            self.notice_mail()
        cancelled = {change.id for change in request.changes if change.cancel}
        for connection in self._connections:
            for run in [] if connection.is_dead else connection.worker.active_runs:
                if run.lease.on_task_changed and run.lease.task.id in cancelled:
                    await connection.worker.services.leases.read_again([run.lease])

    def notice_mail(self) -> None:
        for each in self._runners:
            each.notice_mail()

    async def replace_worker(self, old: _Connection, *, is_dead: bool) -> None:
        """End the leases of a worker, and start another. Unless it is dead, it goes on without noticing."""
        old.is_dead, old.is_leaving = is_dead, True
        old.worker.stop_when_done()
        if is_dead:
            for run in old.worker.active_runs:
                run.abandon()
            old.serving.cancel()
        self._takeovers.append(asyncio.create_task(self._take_over(old)))
        await asyncio.sleep(2e-6)

    def drain_worker(self, old: _Connection) -> None:
        """Shut a worker down gracefully, and start another."""
        old.worker.stop()
        old.is_leaving = True
        self._start_workers()

    def deploy(self, apps: Sequence[raftq.App]) -> None:
        """Leave one worker running for each of these apps, and shut the others down gracefully."""
        self._deployed = list(apps)
        for old in [each for each in self._connections if not each.is_leaving]:
            if old.app not in apps:
                self.drain_worker(old)
        self._start_workers()

    def _start_workers(self) -> None:
        running = [each.app for each in self._connections if not each.is_leaving]
        self._connections += [
            _Connection(self, app) for app in self._deployed if app not in running
        ]

    async def _until_deployed(self) -> None:
        if self._rollout is not None:
            await self._rollout

    async def _take_over(self, old: _Connection) -> None:
        await asyncio.sleep(1e-6)  # until its waiting claim is withdrawn
        claimant = old.client.claimant
        for queue in old.worker.queues:
            for task in await self.client.tasks(queue, claimant=claimant):
                with suppress(raftq.DependencyError):
                    await self.client.modify(changes=[task.change(delay=0)], claimant=claimant)
        self._start_workers()

    async def _main(self) -> None:
        self.clock = _Clock()
        self.queue = MemoryQueue(clock=self.clock)
        self.client = client = self.queue.async_client()
        _, insert = self.world.workflow.prepare((self.program.root.label,), {})
        await client.modify(inserts=[replace(insert, id="order", key=self._key)])
        self._start_workers()
        try:
            await (self._drive() if self._deploys is None else self._drive_under(self._deploys))
        finally:
            await self._stop()

    async def _drive_under(self, deploys: Deploys) -> None:
        self._rollout = asyncio.create_task(deploys.roll_out(self))
        signals = asyncio.create_task(deploys.send_signals(self))
        try:
            await self._drive()
            await self._until_deployed()
            await deploys.collect(self)
        finally:
            self._rollout.cancel()
            signals.cancel()

    async def _drive(self) -> None:
        client = self.client
        for number, (at, what) in enumerate(self.program.mail):
            await self.clock.sleep_until(at)
            event = (
                wire.Cancel()
                if what == "cancel"
                else wire.Signal(what, to_raw(signal_value(number)))
            )
            await store.post(client, self.world.workflow.queue, "order", event)
            self.notice_mail()
        await self._until_end()
        with suppress(raftq.InvalidRequest):  # it needs a fork
            if self._requeues and await client.requeue("/shop/order/err"):
                self.world.is_repaired = True
                await self._until_end()
        self.journal = await store.read_journal(client, await client.task("order"))
        if self._fork_at is not None and (steps := self.reports[0].steps):
            step = 1 + int(self._fork_at * len(steps))
            with suppress(ValueError):  # an earlier step was undone
                await self._until_end(await client.fork_workflow("order", step))

    async def _stop(self) -> None:
        self._position, writes = 0, self.writes
        await asyncio.gather(*self._takeovers)
        for connection in self._connections:
            connection.worker.stop_now()
        await asyncio.wait([connection.serving for connection in self._connections])
        self.writes = writes

    async def _until_end(self, id_: str = "order") -> None:
        for _ in range(MAX_S // 30):
            await self.clock.sleep(30)
            if (await self.client.task(id_)).queue != "/shop/order":
                break
        self.reports.append(await self.world.workflow.job(id=id_)._read(self.client))

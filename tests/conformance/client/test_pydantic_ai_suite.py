"""``RaftqDurability`` passes pydantic-ai's conformance suite for durable execution."""

from typing import Any

import pytest
from pydantic_ai import Agent
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun

import raftq
from raftq.adapters.pydantic_ai import RaftqDurability
from raftq.testing import InMemoryApp

pytestmark = [pytest.mark.slow]


class Engine:
    """Runs an agent in a workflow. A recovery is a fork, for which a worker replays the stored journal."""

    name = "raftq"

    def __init__(self, app: raftq.App, jobs: InMemoryApp) -> None:
        self._jobs = jobs
        self._agent: Agent[None, str]
        self._output: str | Exception

        @app.workflow(attempts=1)
        async def converse(flow: raftq.AsyncFlow, prompt: str) -> None:
            try:
                self._output = (await self._agent.run(prompt)).output
            except Exception as error:  # noqa: BLE001 - the suite checks it
                self._output = error
            await flow.sleep(0)  # a fork at this timer keeps all steps

        self._workflow = converse

    def durability(self) -> Any:
        return RaftqDurability()

    async def run(self, agent: Agent[None, str], prompt: str) -> EngineRun:
        self._agent = agent
        return await self._finish(await self._workflow.aenqueue(prompt))

    async def recover(self, run: EngineRun, *, after: int | None = None) -> EngineRun:
        handle = self._workflow.job(id=run.id)
        while successor := (await handle.aread()).successor:  # only the newest run can be forked
            handle = self._workflow.job(id=successor)
        steps = (await handle.aread()).steps
        units = [step for step in steps if step.kind == "step" and step.state == "done"]
        first_repeated = steps[-1] if after is None else units[after]
        return await self._finish(await handle.afork(first_repeated.number))

    async def _finish(self, handle: raftq.WorkflowHandle[None]) -> EngineRun:
        self._output = RuntimeError("the body has not ended")
        await self._jobs.aadvance("1m")
        report = await handle.aread()
        assert report.state == "finished", report
        done, failed = (
            [step.name for step in report.steps if step.kind == "step" and step.state == state]
            for state in ("done", "failed")
        )
        return EngineRun(handle.id, self._output, done, failed=failed)


class TestRaftqDurability(DurableEngineSuite):
    @pytest.fixture
    def anyio_backend(self):
        return "asyncio"

    @pytest.fixture
    def engine(self, monkeypatch):
        monkeypatch.setenv("PYDANTIC_AI_REQUIRE_CONFORMANCE_EXTRAS", "1")
        app = raftq.App("/agents")
        with InMemoryApp(app) as jobs:
            yield Engine(app, jobs)

"""A pydantic-ai agent whose model requests and tool calls are steps, and whose answer needs human approval."""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar

from pydantic_ai import Agent, durable_exec
from pydantic_ai.models.test import TestModel

import raftq
from raftq.testing import InMemoryApp

# --- the adapter: copy it as it is --------------------------------------------------------------

current_flow = ContextVar[raftq.AsyncFlow | None]("flow", default=None)


async def call(body: Callable[[], Awaitable[object]]) -> object:
    return await body()


def is_retryable(error: Exception) -> bool:
    return not durable_exec.is_non_retryable(error)


class Steps(durable_exec.JournalCallableOperationBackend):
    async def execute(self, *, name, body, **_):
        return await current_flow.get().options(name=name, retry_if=is_retryable).step(call, body)


class RaftqDurability(durable_exec.BaseDurabilityCapability):
    engine_spec = durable_exec.DurabilityEngineSpec(
        engine_name="raftq",
        durable_unit_noun="step",
        durable_container_noun="workflow",
        codec=durable_exec.JSON_CODEC,
        thread_wakeable_loop=False,
    )

    @property
    def in_durable_context(self):
        return current_flow.get() is not None

    def get_durable_operation_backend(self):
        config = durable_exec.RoleBasedOperationConfig(
            model=None, event=None, capability=None, tool=None
        )
        return Steps(agent_name=self.name, config=config)


# --- the application ----------------------------------------------------------------------------

app = raftq.App("/agents")
model = TestModel(custom_output_text="It comes on Monday.")  # replace this with a real model
support = Agent(model, name="support", capabilities=[RaftqDurability()])


@support.tool_plain
async def find_order(customer: str) -> str:
    return f"{customer} has ordered a lamp"


@support.tool_plain
def track_parcel(customer: str) -> str:
    return f"the parcel of {customer} has left the warehouse"


@app.workflow(keep="30d", attempts=5)
async def answer(flow: raftq.AsyncFlow, question: str) -> str | None:
    current_flow.set(flow)
    draft = await support.run(question)
    return draft.output if await flow.receive("approval", timeout="1d") else None


def test_answer_finishes_after_approval():
    with InMemoryApp(app) as jobs:
        handle = answer.enqueue("Where is my parcel?")
        jobs.advance("1h")
        handle.send("approval", True)
        jobs.advance()
        assert handle.result() == "It comes on Monday."
        steps = [step for step in handle.read().steps if step.kind == "step"]
        assert len(steps) == 4  # the model, both tools, and the model again


if __name__ == "__main__":
    print(answer.enqueue("Where is my parcel?").id)

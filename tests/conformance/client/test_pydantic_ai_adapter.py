"""An agent with ``RaftqDurability`` gives the same results with and without a replay, or says why it cannot."""

import asyncio
import gc
from contextlib import nullcontext

import pytest
from pydantic_ai import (
    Agent,
    BinaryContent,
    ModelMessage,
    ModelResponse,
    ModelRetry,
    RunContext,
    TextOutput,
    ToolCallPart,
)
from pydantic_ai.capabilities import ProcessHistory
from pydantic_ai.models.concurrency import ConcurrencyLimitedModel
from pydantic_ai.models.function import DeltaToolCall, FunctionModel
from pydantic_ai.models.test import TestModel

import raftq
from raftq.adapters.pydantic_ai import RaftqDurability, as_step
from raftq.testing import InMemoryApp

pytestmark = [pytest.mark.slow]


def new_agent(model=None, *capabilities, handler=None, **options):
    durability = RaftqDurability(event_stream_handler=handler)
    return Agent(
        model or TestModel(), name="shop", capabilities=[*capabilities, durability], **options
    )


@pytest.fixture
def run():
    """Return a function that runs a workflow for some seconds, and returns its handle."""
    app = raftq.App("/agents")
    with InMemoryApp(app) as jobs:

        def run_workflow(body, *args):
            handle = app.workflow(backoff="1s")(body).enqueue(*args)
            jobs.advance("6s")
            return handle

        yield run_workflow


def replayed(agent, **options):
    async def ask(flow):
        result = await agent.run("A lamp, please", **options)
        await flow.sleep(1)
        return result.output

    return ask


async def emit_parts(_context, events):
    async for event in events:
        if event.event_kind == "part_start":
            raftq.current_step().emit(event.part.part_kind)


@pytest.mark.parametrize("handler", [None, emit_parts])
def test_conversation_can_be_saved_and_carried_over_a_restart(run, handler):
    agent, saved = new_agent(handler=handler, system_prompt="Be brief."), []
    agent.tool_plain(name="track")(lambda: "sent")

    def save(text: str, messages: list[ModelMessage]) -> None:
        saved.append((text, messages))

    async def chat(flow, history: list[ModelMessage]) -> int:
        result = await agent.run("Where is my parcel?", message_history=history)
        await flow.step(save, result.all_messages_json().decode(), result.new_messages())
        await flow.sleep(1)
        if not history:
            flow.restart(result.all_messages())
        return len(result.all_messages())

    assert (run(chat, []).result(), len(saved)) == (6, 2)
    first, second = (messages[0] for _, messages in saved)
    assert first.conversation_id == second.conversation_id
    assert first.run_id != second.run_id


def test_tool_that_changes_deps_causes_warning(run):
    agent = new_agent(deps_type=list)

    @agent.tool
    async def add(context: RunContext[list[str]]) -> None:
        context.deps.append("lamp")

    with pytest.warns(raftq.NondeterminismWarning, match="deps.*add"):
        run(replayed(agent, deps=[]))


def test_usage_of_concurrent_delegating_tools_is_replayed(run):
    agent, other, seen = new_agent(), new_agent(), []

    async def delegate(context: RunContext[None]) -> None:
        await other.run("Help", usage=context.usage)
        if not raftq.current_step().attempt:
            raise raftq.RetryError("again", delay=0)

    for name in "ab":
        agent.tool(name=name)(delegate)

    async def ask(flow) -> None:
        seen.append((await agent.run("Hello")).usage)
        await flow.sleep(1)

    run(ask).result()
    assert (seen[0].requests, seen[0]) == (4, seen[1])


def test_reordered_prompts_are_incompatible(run):
    agent, prompts = new_agent(), ["internal note", "customer mail"]

    async def write(flow) -> None:
        for prompt in prompts:
            await agent.run(prompt)
        prompts.sort()  # as a deploy would
        await flow.sleep(6)

    error = run(write).status().error
    assert all(text in error for text in [*prompts, "differ at each replay"])


@pytest.mark.parametrize("is_step", [False, True])
@pytest.mark.parametrize(
    "kind", ["output", "history", "instructions", "system_prompt", "output_validator"]
)
def test_callback_runs_once_as_step_and_otherwise_causes_warning(run, kind, is_step):
    calls = []

    def prompt(_context: RunContext[None]) -> str:
        calls.append(kind)
        return "Be brief."

    async def send(text: str) -> str:
        calls.append(kind)
        return text

    def shorten(messages: list[ModelMessage]) -> list[ModelMessage]:
        calls.append(kind)
        return messages

    function = {"output": send, "output_validator": send, "history": shorten}.get(kind, prompt)
    function = as_step(function) if is_step else function
    if kind == "output":
        agent = new_agent(output_type=TextOutput(function))
    elif kind == "history":
        agent = new_agent(None, ProcessHistory(function))
    else:
        getattr(agent := new_agent(), kind)(function)
    warns = pytest.warns(raftq.NondeterminismWarning, match=function.__name__)
    with nullcontext() if is_step else warns:
        assert "success" in run(replayed(agent)).result()
    assert len(calls) == (1 if is_step else 2)


@pytest.mark.parametrize("output_type", [str, int])
def test_stream_discards_draft_that_a_validator_rejects(run, output_type):
    async def model(messages, _info):
        amount = "900" if len(messages) == 1 else "90"
        call = DeltaToolCall("final_result", f'{{"response": {amount}}}')
        yield amount if output_type is str else {0: call}

    agent = new_agent(
        FunctionModel(stream_function=model), handler=emit_parts, output_type=output_type
    )

    @agent.output_validator
    @as_step
    async def check(amount):
        if int(amount) > 100:
            raise ModelRetry("too much")
        return amount

    handle = run(replayed(agent))
    events = [(event.type, event.step == "1") for event in handle.stream()]
    assert events == [("chunk", True), ("discard", True), ("chunk", False), ("end", False)]
    assert int(handle.result()) == 90


@pytest.mark.parametrize("handler", [None, emit_parts])
@pytest.mark.parametrize("failing", ["model", "a", "ab"])
def test_retry_reports_only_its_failure(run, monkeypatch, caplog, handler, failing):
    def fail_once() -> None:
        if not raftq.current_step().attempt:
            raise raftq.RetryError("503", delay=1)

    class Flaky(TestModel):
        def _request(self, *args, **kwargs):
            fail_once()
            return super()._request(*args, **kwargs)

    agent, ignored = new_agent(Flaky() if failing == "model" else None, handler=handler), []
    for name in failing.removeprefix("model"):
        agent.tool_plain(name=name)(fail_once)
    monkeypatch.setattr(
        "sys.unraisablehook", lambda it: ignored.append(f"{it.object} {it.exc_value!r}")
    )
    run(replayed(agent)).result()
    gc.collect()
    assert ignored + [text for text in caplog.messages if "503" not in text] == []


def test_agent_refuses_def_workflow(run):
    def ask(_flow) -> None:
        asyncio.run(new_agent().run("Hello"))

    assert "async def workflow" in run(ask).status().error


def test_agent_runs_outside_workflows():
    agent = new_agent(output_type=TextOutput(as_step(shout)))
    assert "SUCCESS" in asyncio.run(agent.run("Hello")).output


def shout(text: str) -> str:
    return text.upper()


def test_max_concurrency_is_refused_in_workflow(run):
    with pytest.raises(raftq.JobFailed, match=r"max_concurrency.*ConcurrencyLimitedModel"):
        run(replayed(new_agent(max_concurrency=2))).result()


def test_concurrency_limited_model_is_shared_by_workflows():
    app, model = raftq.App("/agents"), ConcurrencyLimitedModel(TestModel(), 2)
    ask = app.workflow(replayed(new_agent(model)))
    with InMemoryApp(app) as jobs:
        handles = [ask.enqueue() for _ in range(6)]
        jobs.advance("6s")
        assert {handle.status().state for handle in handles} == {"finished"}


def test_conversation_with_picture_can_be_carried_over_a_restart(run):
    agent, picture = new_agent(), BinaryContent(b"\x89PNG\xff", media_type="image/png")

    async def chat(flow, history: list[ModelMessage]) -> bytes:
        result = await agent.run(["see", picture], message_history=history)
        if len(history) < 4:
            flow.restart(result.all_messages())
        return history[0].parts[0].content[1].data

    assert run(chat, []).result() == picture.data


def test_advised_fork_asks_model_again_after_invalid_output():
    app, answers = raftq.App("/agents"), ["7", "many", "some"]

    def answer(_messages, info):
        return ModelResponse([ToolCallPart(info.output_tools[0].name, {"response": answers.pop()})])

    ask = app.workflow(replayed(new_agent(FunctionModel(answer), output_type=int)))
    with InMemoryApp(app) as jobs:
        handle = ask.enqueue()
        jobs.advance()
        assert handle.status().error.endswith(f"raftq fork {handle.id} --step 2")
        fork = handle.fork(2)
        jobs.advance("6s")
        assert fork.result() == 7

"""Run Pydantic AI agents in workflows, with each model request and tool call as a step. Needs ``raftq[pydantic-ai]``.

The agent's own loop is part of the body, so it gets its clock and its ids from the flow. Pydantic AI has only private
hooks for that clock, for a tool's context, and for listing an agent's callbacks.
"""

import warnings
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from copy import copy
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import wraps
from typing import Any, Final, cast

from pydantic_ai import (
    AgentRunResult,
    ModelRetry,
    RunContext,
    RunUsage,
    UnexpectedModelBehavior,
    durable_exec,
    messages,
)
from pydantic_ai._utils import disable_threads, override_now_utc, run_in_executor
from pydantic_ai.capabilities import ProcessHistory
from pydantic_ai.durable_exec import JSON_CODEC

from raftq.client.calls import in_workflow_body
from raftq.errors import MisuseError
from raftq.jobs.serialization.stored_errors import name_of
from raftq.worker.calls.handlers import is_async_function
from raftq.workflows.commands import Command
from raftq.workflows.determinism import NondeterminismWarning
from raftq.workflows.flow import RunningBody, running_body
from raftq.workflows.values import digest_of

__all__ = ["RaftqDurability", "as_step"]


@dataclass(slots=True)
class _AgentRun:
    last_request: Command | None = None
    called_as_steps: list[object] = field(default_factory=list)


_agent_run: Final = ContextVar[_AgentRun]("raftq_agent_run")
_tool_usage: Final = ContextVar[RunUsage | None]("raftq_tool_usage", default=None)


def _body() -> RunningBody:
    if (body := running_body.get()) is None:
        raise MisuseError("an agent with RaftqDurability needs an async def workflow")
    return body


def _step(name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Command:
    retry_if = _body().config.retry_if

    def is_retryable(error: Exception) -> bool:
        is_final = isinstance(error, ModelRetry | Warning) or durable_exec.is_non_retryable(error)
        return not is_final and (retry_if is None or retry_if(error))

    flow = _body().flow.options(name=name, retry_if=is_retryable)
    return cast(Command, flow.step(function, *args, **kwargs))


def _operation(name: str, body: Callable[[], Awaitable[object]], *identity: object) -> Command:
    """Replay compares only ``identity``. What ``body`` has captured changes while concurrent steps end."""

    async def call(*_identity: object) -> object:
        return await body()

    return _step(name, call, *identity)


def as_step(function: Callable[..., Any]) -> Callable[..., Awaitable[Any]]:
    """Make a callback of an agent a step: an output function, a validator, instructions or a history processor.

    The rules of ``flow.step`` apply, so give it a return type hint. Outside a workflow's body, it is just called.
    """

    @wraps(function)
    async def call(*args: Any, **kwargs: Any) -> Any:
        if in_workflow_body.get():
            _agent_run.get(_AgentRun()).called_as_steps.append(call)
            return await _step("", function, *args, **kwargs)
        if is_async_function(function):
            return await function(*args, **kwargs)
        return await run_in_executor(function, *args, **kwargs)

    vars(call)["_is_step"] = True
    return call


class _Steps(durable_exec.JournalCallableOperationBackend[None]):
    async def execute(
        self,
        *,
        operation_id: object,
        name: str,
        body: Callable[[], Awaitable[object]],
        cache_key: tuple[object, ...],
        **_: Any,
    ) -> object:
        context = next((it for it in cache_key if isinstance(it, RunContext)), None)
        if context is not None and isinstance(operation_id, durable_exec.ToolsetCallToolId):
            return await _call_tool(name, body, context)
        run = _agent_run.get(_AgentRun())
        if context is not None and isinstance(operation_id, durable_exec.ModelRequestId):
            run.last_request = _operation(name, body, _prompt_of(context))
            return await run.last_request
        if run.last_request is not None and any(map(_is_rejection, cache_key)):
            _body().machine.discard_output(run.last_request)
        return await _operation(name, body)


async def _call_tool(
    name: str, body: Callable[[], Awaitable[object]], context: RunContext[Any]
) -> object:
    """Each attempt counts in a copy of the usage, and the result has the difference, so a replay adds it too."""

    async def call() -> list[Any]:
        before, deps = copy(context.usage), digest_of({}, [context.deps])
        _tool_usage.set(usage := copy(before))
        try:
            result = await body()
        finally:
            if digest_of({}, [context.deps]) != deps:
                text = f"deps has changed during the tool {context.tool_name}, which a replay does not repeat"
                warnings.warn(f"{text}: keep such state in a database", NondeterminismWarning, 1)
        return [result, None if usage == before else JSON_CODEC.dump(RunUsage, usage - before)]

    result, used = await _operation(name, call, context.tool_name)
    if used is not None:
        context.usage.incr(JSON_CODEC.load(RunUsage, used))
    return result


def _prompt_of(context: RunContext[Any]) -> str:
    """Return what identifies a request in the journal.

    The instructions are left out, because each edit of them would stop waiting workflows.
    """
    parts = (part for message in reversed(context.messages) for part in reversed(message.parts))
    prompts = (part.content for part in parts if isinstance(part, messages.UserPromptPart))
    prompt = context.prompt or next(prompts, "")
    items = [prompt] if isinstance(prompt, str) else prompt
    return " ".join(it if isinstance(it, str) else getattr(it, "identifier", "") for it in items)


def _narrow_images(history: list[messages.ModelMessage]) -> None:
    """Give pictures the class that they have once they were stored, so that a restart or a result can carry them."""
    for part in [part for message in history for part in message.parts]:
        if isinstance(part, messages.UserPromptPart) and not isinstance(part.content, str):
            part.content = [
                it.narrow_type(it) if type(it) is messages.BinaryContent else it
                for it in part.content
            ]


def _is_rejection(event: object) -> bool:
    if isinstance(event, messages.OutputToolResultEvent):
        return event.part.outcome == "retried"
    return isinstance(event, messages.ModelResponseRejectedEvent)


def _callbacks_of(agent: Any) -> list[Any]:
    capabilities: list[object] = []
    agent.root_capability.apply(capabilities.append)
    return [
        *(it.function for it in (*agent._output_validators, *agent._system_prompt_functions)),
        *(it.instruction for it in agent._instructions if callable(it.instruction)),
        *(it.processor for it in capabilities if isinstance(it, ProcessHistory)),
    ]


def _warn_about_callback(name: str) -> None:
    text = f"the agent calls {name} outside a step, and so again at each replay"
    warnings.warn(f"{text}: decorate it with {__name__}.as_step", NondeterminismWarning, 1)


class RaftqDurability(durable_exec.BaseDurabilityCapability[Any]):
    """The capability that makes an agent durable in an ``async def`` workflow. Elsewhere, the agent runs as usual.

    Its steps have the workflow's retry options. An ``event_stream_handler`` runs in them, so it can
    ``emit``. A callback without :func:`as_step`, and a tool that changes JSON fields of ``deps``,
    cause a ``NondeterminismWarning``.
    """

    engine_spec = durable_exec.DurabilityEngineSpec(
        engine_name="raftq",
        durable_unit_noun="step",
        durable_container_noun="workflow",
        codec=JSON_CODEC,
        serialization_failure=lambda error: MisuseError(f"the result cannot be stored: {error}"),
        toolset_lifecycles={
            "function": "enter-always",
            "mcp": "enter-outside-durable",  # the body cannot connect, so each step does
            "dynamic": "enter-never",
        },
        thread_wakeable_loop=False,
    )

    @property
    def in_durable_context(self) -> bool:
        return in_workflow_body.get()

    def get_durable_operation_backend(self) -> _Steps:
        roles = dict.fromkeys(("model", "event", "capability", "tool"))
        return _Steps(
            agent_name=self.name,
            default_model_id=self.default_model_id,
            config=durable_exec.RoleBasedOperationConfig[Any](**roles),
        )

    def get_default_run_id(self) -> str | None:
        return str(_body().flow.uuid()) if self.in_durable_context else None

    def get_default_conversation_id(self, run_id: str) -> str | None:
        return durable_exec.conversation_id_from_run_id(run_id) if self.in_durable_context else None

    def get_run_clock(self) -> Callable[[], datetime] | None:
        return _body().flow.now if self.in_durable_context else None

    async def wrap_run(self, ctx: RunContext[Any], *, handler: Any) -> AgentRunResult[Any]:
        if not self.in_durable_context:
            return await super().wrap_run(ctx, handler=handler)
        if getattr(self.agent, "_concurrency_limiter", None) is not None:
            raise MisuseError(
                "workflows cannot share an agent's max_concurrency, because only their own events wake them:"
                " wrap its model in pydantic_ai.models.concurrency.ConcurrencyLimitedModel instead"
            )
        for function in _callbacks_of(self.agent):
            if not hasattr(function, "_is_step"):
                _warn_about_callback(name_of(function))
        _agent_run.set(run := _AgentRun())  # this hook has a task of its own
        machine = _body().machine
        telemetry = durable_exec.replay_scope(
            is_replaying=lambda: machine.is_replaying or machine.loop.is_closed()
        )
        with override_now_utc(_body().flow.now), disable_threads(), telemetry:
            try:
                return await super().wrap_run(ctx, handler=handler)
            except UnexpectedModelBehavior as error:
                if run.last_request is not None:  # a repair must not reuse that response
                    machine.failures.blame(run.last_request, error)
                raise

    async def before_model_request(self, ctx: RunContext[Any], request_context: Any) -> Any:
        if self.in_durable_context:
            _narrow_images(ctx.messages)
        return await super().before_model_request(ctx, request_context)

    async def after_output_process(
        self, ctx: RunContext[Any], *, output_context: Any, output: Any
    ) -> Any:
        if self.in_durable_context and output_context.has_function:
            others = _callbacks_of(ctx.agent)
            if all(it in others for it in _agent_run.get().called_as_steps):
                _warn_about_callback(output_context.function_name or "an output function")
        return output

    def _durable_run_context(self, ctx: RunContext[Any]) -> RunContext[Any]:
        return replace(super()._durable_run_context(ctx), usage=_tool_usage.get() or ctx.usage)

    async def _patched(self, patch_id: str) -> bool:
        return _body().flow.patched(patch_id)

"""``flow.options(stream=True)``: a child's output in the stream of its workflow."""

import asyncio
from contextlib import suppress

import pytest

import raftq
from raftq_cluster.core.features import upgrade_note
from raftq_cluster.core.rules import CHILD_STREAMS


def seen(handle):
    """Return each event as its step, and its value, state or type."""
    return [f"{event.step} {event.value or event.state or event.type}" for event in handle.stream()]


@pytest.fixture
def ask(app, log):
    @app.job(attempts=2, backoff="1s", uses=app.limit("llm", rate="100/s"))
    def ask(text: str) -> None:
        """Fail once for each "!" in the text, and snooze once for a "?"."""
        raftq.current_job().emit(text)
        log.append(text)
        if log.count(text) <= text.count("!"):
            raise OSError
        if log.count(text) <= text.count("?"):
            raise raftq.Snooze("1m")

    return ask


def test_child_streams_like_a_step_through_retry_snooze_failure_and_requeue(app, jobs, ask):
    @app.workflow
    async def chat(flow) -> None:
        await flow.child(ask, "unasked")
        await flow.options(stream=True).child(ask, "a?")
        await flow.options(stream=True).child(ask, "b!!")

    handle = chat.enqueue()
    jobs.advance("2m")
    failed = ["2 a?", "2 retry", "2 a?", "3 b!!", "3 retry", "3 b!!", "3 discard"]
    assert seen(handle) == [*failed, " failed"]
    handle.requeue()
    jobs.advance("1s")
    assert seen(handle) == [*failed, "3 b!!", " finished"]


def test_children_of_map_have_a_step_each_in_a_sync_workflow_also_after_restart(app, jobs, ask):
    @app.workflow
    def chat(flow, texts: list[str]) -> None:
        flow.options(stream=True).map(ask, texts)
        if len(texts) > 1:
            flow.restart(["c"])

    handle = chat.enqueue(["a!", "b"])
    jobs.advance("10s")
    *first, restarted, _ = seen(handle)
    assert sorted(first) == ["1 a!", "1 a!", "1 retry", "2 b"]
    assert restarted.endswith(".1 c")


def test_fork_gets_output_of_its_own_children(app, jobs, ask):
    @app.workflow
    async def chat(flow) -> None:
        for text in "ab":
            await flow.options(stream=True).child(ask, text)

    handle = chat.enqueue()
    jobs.advance("1s")
    fork = handle.fork(2)
    jobs.advance("1s")
    assert [event.value for event in fork.stream()] == ["b", None]
    assert seen(handle) == ["1 a", "2 b", " finished"]


@pytest.mark.parametrize("streams_at_first", [True, False])
def test_cancelled_child_is_discarded_whatever_a_deploy_does_to_the_option(
    app, jobs, ask, streams_at_first
):
    options = {"stream": streams_at_first}

    @app.workflow
    async def chat(flow) -> None:
        await flow.options(**options).child(ask, "a?")

    handle = chat.enqueue()
    jobs.advance("1s")
    options["stream"] = not streams_at_first
    handle.cancel()
    jobs.advance("1s")
    assert seen(handle) == ["1 a?", "1 discard"] * streams_at_first + [" cancelled"]


def test_output_of_child_that_succeeds_too_late_is_discarded(app, jobs, ask):
    @app.workflow
    async def chat(flow) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(10):
                await flow.options(stream=True, undo=lambda _: None).child(ask, "a?")

    handle = chat.enqueue()
    jobs.advance("2m")
    assert seen(handle) == ["2 a?", "2 retry", "2 a?", "2 discard", " finished"]


def test_workflow_waits_until_the_upgrade_is_finalized(app, jobs, ask, monkeypatch):
    @app.workflow
    async def chat(flow) -> None:
        await flow.options(stream=True).child(ask, "a")

    call = jobs.queue._call

    async def call_before_upgrade(verb, document):
        if any(insert.parent_step for insert in getattr(document, "inserts", ())):
            raise raftq.InvalidRequest(upgrade_note([CHILD_STREAMS]))
        return await call(verb, document)

    with monkeypatch.context() as patch:
        patch.setattr(jobs.queue, "_call", call_before_upgrade)
        handle = chat.enqueue()
        jobs.advance("1s")
        assert "raftq cluster upgrade" in str(handle.status())
    jobs.advance("2m")
    assert seen(handle) == ["1 a", " finished"]


def test_option_is_refused_where_it_cannot_apply(app, jobs, ask):
    @app.workflow
    async def chat(flow) -> None:
        streaming = flow.options(stream=True)
        with pytest.raises(TypeError, match="only to a child that is a job"):
            streaming.child(chat)
        with pytest.raises(TypeError, match="only to a child that is a job"):
            streaming.enqueue(ask, "a")
        with pytest.raises(TypeError, match="stream"):
            streaming.sleep(1)

    handle = chat.enqueue()
    jobs.advance()
    assert seen(handle) == [" finished"]


@pytest.mark.parametrize("fields", [{}, {"parent": "flow", "kind": "workflow"}])
def test_node_refuses_parent_step_without_parent_or_for_a_workflow(jobs, fields):
    with jobs.queue.client() as client, pytest.raises(raftq.InvalidRequest, match="parent_step"):
        client.modify(inserts=[raftq.Insert("/a", 1, parent_step="1", **fields)])

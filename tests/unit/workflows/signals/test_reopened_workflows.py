"""``with_start`` with ``replace=True`` starts a new run if the workflow with the key has ended."""

import contextlib

import pytest

import raftq


@pytest.fixture
def chat(app):
    @app.workflow(keep="1d")
    async def chat(flow) -> list[str]:
        mails = []
        with contextlib.suppress(TimeoutError):
            while "poison" not in mails:
                mails.append(await flow.receive("mail", str, timeout="1m"))
            raise raftq.Reject("poisoned")
        return mails

    return chat


def send(chat, mail, **options):
    handle = chat.options(key="k", replace=True).with_start()
    assert handle.send("mail", mail, **options)
    return handle


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_with_start_sends_all_signals_after_the_end_to_one_new_run(jobs, chat, is_cancelled):
    first = send(chat, "1")
    if is_cancelled:
        first.cancel()
    jobs.advance("2m")
    second, third = send(chat, "2"), send(chat, "3")
    assert [handle.is_new for handle in (first, second, third)] == [True, True, False]
    jobs.advance("2m")
    assert chat.job("k").result() == ["2", "3"]


def test_with_start_replaces_no_running_workflow(jobs, chat):
    send(chat, "1")
    jobs.advance()
    assert not send(chat, "2").is_new
    jobs.advance("2m")
    assert chat.job("k").result() == ["1", "2"]


def test_with_start_leaves_the_signal_with_a_failed_workflow(jobs, chat):
    send(chat, "poison")
    jobs.advance()
    assert not send(chat, "2").is_new
    assert chat.job("k").status().state == "failed"


def test_with_start_starts_no_run_for_a_retry(jobs, chat):
    send(chat, "1", id="first")
    jobs.advance("2m")
    retry = chat.options(key="k", replace=True).with_start()
    assert retry.send("mail", "1", id="first", wait=10)
    assert not retry.is_new
    assert chat.job("k").result() == ["1"]


def test_with_start_keeps_an_ended_workflow_without_replace(jobs, chat):
    send(chat, "1")
    jobs.advance("2m")
    assert not chat.options(key="k").with_start().send("mail", "2")


def test_with_start_reopens_a_workflow_from_a_step(app, jobs, chat):
    @app.workflow
    async def forward(flow) -> bool:
        return await flow.step(lambda: send(chat, "2").is_new)

    send(chat, "1")
    jobs.advance("2m")
    handle = forward.enqueue()
    jobs.advance("2m")
    assert (handle.result(), chat.job("k").result()) == (True, ["2"])

"""The history finds the same text as a list of jobs, and says why an attempt was snoozed."""

import logging
from dataclasses import replace

import pytest
from tests.support.client.raftq_command import Opened, invoke
from tests.unit.history.replicas import Log, Replica

import raftq
from raftq.testing import InMemoryApp, MemoryQueue
from raftq.wire.history import SearchRequest
from raftq_cluster.core.rules import FIRST

TEXTS = {
    '"seller": 123': True, '"seller":123': True, "seller=123, note=": True, 'say "HI"': True, "zoë/1": True,
    "ord-98765": True, "acme": True, "key-7": True, "refused": True, "job-1": True,
    "job-": False, "trace": False, "seller=124": False,
}  # fmt: skip


@pytest.mark.parametrize(("text", "is_found"), TEXTS.items())
def test_text_selects_the_same_in_jobs_history_and_deletion(text, is_found):
    client = MemoryQueue().client()
    client.configure("/shop/pay", history="1d")
    value, headers = {"seller": 123, "note": 'say "hi" to Zoë/1'}, {"trace": "ORD-98765"}
    insert = raftq.Insert(
        "/shop/pay", value, id="job-1", key="key-7", group="acme", headers=headers
    )
    client.dead_letter(client.modify(inserts=[insert]).inserted[0], "Refused")
    assert len(client.jobs.list("/shop", text=text).tasks) == is_found
    assert len(client.history.search(text=text).records) == is_found
    assert client.history.delete(text=text) == is_found


@pytest.mark.asyncio
async def test_search_in_format_1_finds_only_the_literal_text(monkeypatch):
    log = Log()
    status = replace(log.status(), log_format=FIRST)
    monkeypatch.setattr(log, "status", lambda: status)
    replica = Replica(log)
    await log.end("a,b", "a, b")
    assert len((await replica.view.search(SearchRequest(text="a, b"))).records) == 1


@pytest.mark.parametrize("kind", ["job", "workflow"])
def test_snooze_reason_is_in_the_log_and_the_history(kind, caplog):
    app, snoozes = raftq.App("/shop"), [raftq.Snooze("1h", reason="HTTP 429")]

    def call() -> None:
        if snoozes:
            raise snoozes.pop()

    def order(flow) -> None:
        flow.step(call)

    function = app.workflow(order) if kind == "workflow" else app.job(keep="1d")(call)
    caplog.set_level(logging.INFO, "raftq")
    with InMemoryApp(app) as jobs:
        job = function.enqueue()
        jobs.advance("2h")
        (record,) = app.client.history.search(id=job.id).records
        assert [(it.outcome, it.reason) for it in record.attempts] == [
            ("released", "HTTP 429"),
            ("finished", ""),
        ]
        for words in (("history", "--id", job.id), ("get", job.id)):
            assert "snoozed: HTTP 429" in invoke(Opened(jobs.queue), *words, "-o", "table").out
    assert caplog.text.count("is snoozed for 1h00m: HTTP 429") == 1

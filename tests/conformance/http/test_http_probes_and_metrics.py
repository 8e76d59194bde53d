"""Health probes and metrics reflect the node's state."""

import asyncio
from dataclasses import replace

import pytest
from tests.support.in_process.http_node import Answer, Peer, request, samples_of, serving

from raftq_cluster.servers.http import operator_endpoints
from raftq_cluster.service.refusals import Refusal


@pytest.mark.asyncio
async def test_probes_report_serving_node_live_and_ready() -> None:
    async with serving() as node, node.peer() as peer:
        answers = [
            await peer.ask("GET", path) for path in ("/livez", "/readyz", "/readyz?noleader")
        ]
    assert [(answer.status, answer.body) for answer in answers] == [(200, b"ok\n")] * 3


@pytest.mark.asyncio
@pytest.mark.one_shard(reason="a node is ready if its own shard is")
async def test_probes_report_non_serving_node_live_but_not_ready(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with serving() as node, node.peer() as peer, node.peer() as other:
        status = replace(node.service.status(), outage="no leader")
        monkeypatch.setattr(node.service, "status", lambda: status)
        live = await peer.ask("GET", "/livez")
        formed = await peer.ask("GET", "/readyz?noleader")
        ready = await peer.ask("GET", "/readyz")  # a failure in an outage closes the connection
        switched_off = await other.ask("GET", "/readyz?noleader=false")
    assert switched_off.status == 503
    assert (live.status, formed.status) == (200, 200)
    assert (ready.status, ready.code) == (503, "unavailable")
    assert "no leader" in ready.document()["detail"]


@pytest.mark.asyncio
async def test_metrics_count_requests_by_route_and_status() -> None:
    async with serving() as node, node.peer() as peer:
        for path in ("/livez", "/v1/tasks/x", "/v1/tasks/y", "/secret/address", "/v1/time?x=1"):
            await peer.ask("GET", path)
        await peer.ask("PATCH", "/v1/time")
        lines = await scrape(peer)
    assert 'raftq_http_requests_total{route="GET /livez",status="200"} 1.0' in lines
    assert 'raftq_http_requests_total{route="GET /v1/tasks/{id}",status="404"} 2.0' in lines
    assert 'raftq_http_requests_total{route="unmatched",status="404"} 1.0' in lines
    assert 'raftq_http_requests_total{route="GET /v1/time",status="400"} 1.0' in lines
    assert 'raftq_http_requests_total{route="* /v1/time",status="405"} 1.0' in lines
    assert 'raftq_http_request_duration_seconds_count{route="GET /v1/tasks/{id}"} 2.0' in lines
    assert not [line for line in lines if "secret" in line]


@pytest.mark.asyncio
@pytest.mark.one_shard(reason="metrics are those of the shard that is asked")
async def test_metrics_show_large_queue_among_many_small(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(operator_endpoints, "MAX_QUEUES_READ", 2)
    async with serving() as node, node.peer() as peer:
        inserts = [{"queue": name} for name in ("/a/1", "/a/2", "/a/3", "/mail", "/mail")]
        await peer.ask("POST", "/v1/modify", document={"inserts": inserts})
        assert 'raftq_queue_tasks{queue="/mail",state="ready"} 2.0' in await scrape(peer)


@pytest.mark.asyncio
@pytest.mark.one_shard(reason="metrics are those of the shard that is asked")
@pytest.mark.memory_only
async def test_metrics_show_node_usage() -> None:
    async with serving() as node, node.peer() as waiting, node.peer() as peer:
        inserts = [{"queue": "/a", "value": 10}, {"queue": "/a"}, {"queue": "/b", "delay_ms": 9}]
        await peer.ask(
            "POST", "/v1/modify", ("Idempotency-Key", "k"), document={"inserts": inserts}
        )
        await peer.ask("POST", "/v1/claim", document={"queues": ["/a"]})
        claim = {"queues": ["/none"], "wait_ms": 60_000}
        await waiting.send(request("POST", "/v1/claim", document=claim))
        await node.until_waiting()
        node.clock.now_ms += 2_000
        await peer.ask("GET", "/v1/time")
        lines = await scrape(peer)
    assert "raftq_tasks 3.0" in lines
    assert "raftq_idempotency_keys 1.0" in lines
    assert "raftq_waiting_claims 1.0" in lines
    assert "raftq_http_connections 2.0" in lines
    assert "raftq_ready 1.0" in lines
    assert "raftq_clock_skew_exceeded 0.0" in lines
    assert "raftq_clock_offset_seconds 0.0" in lines
    assert 'raftq_queue_tasks{queue="/a",state="ready"} 1.0' in lines
    assert 'raftq_queue_tasks{queue="/a",state="claimed"} 1.0' in lines
    assert 'raftq_queue_tasks{queue="/b",state="ready"} 1.0' in lines
    assert 'raftq_queue_claimable_tasks{queue="/a"} 1.0' in lines
    assert 'raftq_queue_events_total{event="claimed",queue="/a"} 1.0' in lines
    assert [line for line in lines if line.startswith("raftq_queue_oldest_ready_age_seconds{")]
    assert [line for line in lines if line.startswith("raftq_build_info{")]


@pytest.mark.asyncio
async def test_metrics_negotiate_openmetrics() -> None:
    async with serving() as node, node.peer() as peer:
        plain = await peer.ask("GET", "/metrics")
        accept = ("Accept", "application/openmetrics-text;version=1.0.0,text/plain;q=0.5")
        openmetrics = await peer.ask("GET", "/metrics", accept)
    assert plain.headers["content-type"].startswith("text/plain; version=0.0.4")
    assert openmetrics.headers["content-type"].startswith("application/openmetrics-text")
    assert openmetrics.body.endswith(b"# EOF\n")


async def scrape(peer: Peer) -> list[str]:
    answer: Answer = await peer.ask("GET", "/metrics")
    assert answer.status == 200
    return samples_of(answer.body)


@pytest.mark.parametrize("hangs", [False, True])
@pytest.mark.asyncio
async def test_metrics_are_served_without_database(
    hangs: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(_query: object, **_options: object) -> None:
        if hangs:
            await asyncio.Event().wait()
        raise Refusal("unavailable", "the database did not answer")

    monkeypatch.setattr(operator_endpoints, "METRICS_WAIT_S", 0.0)
    async with serving() as node, node.peer() as peer:
        monkeypatch.setattr(node.service, "read", refuse)
        answer = await peer.ask("GET", "/metrics")
    assert answer.status == 200
    assert "raftq_ready 1.0" in samples_of(answer.body)


@pytest.mark.asyncio
@pytest.mark.one_shard(reason="metrics are those of the shard that is asked")
async def test_metrics_omit_a_state_that_is_not_restored(monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving() as node, node.peer() as peer:
        assert "raftq_tasks 0.0" in await scrape(peer)
        status = replace(node.service.status(), is_restored=False)
        monkeypatch.setattr(node.service, "status", lambda: status)
        names = {line.partition(" ")[0] for line in await scrape(peer)}
    assert names & {"raftq_tasks", "raftq_task_memory_bytes", "raftq_ready"} == {"raftq_ready"}

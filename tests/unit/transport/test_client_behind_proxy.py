"""Clients and workers behind an imitation of an HTTP proxy. ``scripts/e2e proxies`` runs the real ones."""

import asyncio
from collections.abc import AsyncIterator, Callable

import aiohttp
import pytest
import pytest_asyncio
from aiohttp import web
from tests.support.client.workers import WAIT_TIMEOUT_S, serving
from tests.support.in_process import http_node
from tests.support.waiting import until

import raftq
from raftq import AsyncClient, Insert, Worker

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]


class Proxy:
    """Forwards requests to a node. Like HAProxy, it keeps them open if their client hangs up."""

    def __init__(self, node: http_node.Node, session: aiohttp.ClientSession) -> None:
        self.node = node
        self.urls: list[str] = []
        # Gets a request's path and body, and returns the proxy's own status, or 0 to forward it.
        self.status_of: Callable[[str, bytes], int] = lambda _path, _body: 0
        self._session = session

    def answer(self, path: str, *statuses: int) -> list[int]:
        """Answer the next requests whose path starts with ``path``. Return the statuses that are not used yet."""
        left = list(statuses)
        self.status_of = lambda asked, _body: left.pop(0) if left and asked.startswith(path) else 0
        return left

    async def handle(self, request: web.BaseRequest) -> web.Response:
        body = await request.read()
        status = self.status_of(request.path, body)
        if status not in {0, 504}:
            return web.Response(status=status, text="from the proxy")
        url = "http://{}:{}{}".format(*self.node.server.address, request.raw_path)
        async with self._session.request(
            request.method, url, data=body, headers=request.headers
        ) as response:
            reply = web.Response(
                status=response.status, body=await response.read(), headers=response.headers
            )
        return (
            web.Response(status=status) if status else reply
        )  # after 504, the node has applied the request


@pytest_asyncio.fixture
async def proxy() -> AsyncIterator[Proxy]:
    async with http_node.serving() as node, aiohttp.ClientSession() as session:
        proxy = Proxy(node, session)
        runner = web.ServerRunner(web.Server(proxy.handle), shutdown_timeout=0.01)
        await runner.setup()
        for _ in range(3):
            await web.TCPSite(runner, "127.0.0.1", 0).start()
        proxy.urls = [f"http://{host}:{port}" for host, port in runner.addresses]
        yield proxy
        await runner.cleanup()


@pytest_asyncio.fixture
async def client(proxy: Proxy) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(proxy.urls[0], timeout=WAIT_TIMEOUT_S) as client:
        yield client


@pytest.mark.parametrize("status", [404, 408, 429, 500])
async def test_worker_runs_task_once_although_proxy_refuses_its_commit_for_a_while(
    proxy, client, status
):
    runs = []

    async def handle(task):
        runs.append(task.id)
        proxy.answer("/v1/modify", status, status)

    task = await client.put("/q", 1)
    async with serving(worker := Worker(client, "/q", handler=handle)):
        await until(lambda: worker.stats.done or worker.stats.moved or worker.stats.abandoned)
    assert (runs, await client.queues()) == ([task.id], [])


async def test_worker_logs_commit_that_proxy_keeps_refusing(proxy, caplog):
    async def handle(_task):
        proxy.status_of = lambda path, _body: 500 if path.startswith("/v1/modify") else 0

    async with AsyncClient(proxy.urls[0], timeout=WAIT_TIMEOUT_S) as patient:
        await patient.put("/q", 1)
    async with (
        AsyncClient(proxy.urls[0], timeout=0.2) as client,
        serving(worker := Worker(client, "/q", handler=handle)),
    ):
        await until(
            lambda: any("commit" in text and "answered 500" in text for text in caplog.messages)
        )
        proxy.answer("/")
        await until(lambda: worker.stats.done or worker.stats.lost or worker.stats.moved)
    assert worker.stats.done == 1


async def test_client_fails_at_once_if_no_node_has_ever_responded(proxy, client):
    left = proxy.answer("/", 404, 404)
    with pytest.raises(raftq.ProtocolError, match="answered 404"):
        await client.put("/q", 1)
    assert left == [404]


async def test_client_retries_first_call_after_rate_limit(proxy, client):
    proxy.answer("/", 429)
    await client.put("/q", 1)


async def test_client_retries_404_if_another_client_of_the_process_has_reached_a_node(
    proxy, client
):
    await client.time()
    proxy.answer("/", 404)
    async with AsyncClient(proxy.urls[0]) as new:
        await new.put("/q", 1)


async def test_client_retries_404_if_it_has_reached_a_node_at_another_address(proxy):
    async with AsyncClient(proxy.urls) as client:
        await client.time()
        proxy.answer("/", *[404] * 8)
        await client.put("/q", 1)


async def test_client_does_not_retry_refusal_of_proxy(proxy, client):
    await client.time()
    proxy.answer("/", 401)
    with pytest.raises(raftq.ProtocolError, match="answered 401"):
        await client.put("/q", 1)


async def test_client_names_proxy_that_refuses_large_request(proxy, client):
    proxy.answer("/", 413)
    with pytest.raises(raftq.TooLarge, match="size limit of a proxy") as refused:
        await client.put("/q", 1)
    assert refused.value.limit_name == "proxy"


@pytest.mark.parametrize("statuses", [[413], [401], [404, 429, 413]])
async def test_client_keeps_outcome_unknown_after_refusal_of_proxy(proxy, client, statuses):
    await client.time()
    proxy.answer("/", 504, *statuses)
    with pytest.raises(raftq.OutcomeUnknown):
        await client.put("/q", 1)
    assert len(await client.tasks("/q")) == 1


async def test_client_splits_pair_of_calls_that_is_too_large_for_proxy(proxy, client):
    await client.put("/q", 1)
    left = proxy.answer("/v1/modify-and-claim", 413)
    _, tasks = await asyncio.gather(client.modify(inserts=[Insert("/r")]), client.claim("/q"))
    assert (left, len(tasks)) == ([], 1)


async def test_client_ends_cancelled_claim_although_proxy_refuses_first_forget(proxy, client):
    waiting = asyncio.create_task(client.claim("/q", wait="1m"))
    await proxy.node.until_waiting()
    left = proxy.answer("/v1/forget", 429, 0)
    waiting.cancel()
    await proxy.node.until_waiting(0)
    assert left == []

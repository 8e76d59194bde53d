"""After ``pg_restore``, a job that is still running is not mistaken for one that is enqueued later."""

import asyncio
import json
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

import pytest
from tests.support.client.workers import serving
from tests.support.postgres.server import fresh_flags, shared_server
from tests.support.processes.node import NodeProcess
from tests.support.waiting import until

import raftq
from free_ports import free_ports

pytestmark = [pytest.mark.slow, pytest.mark.asyncio]


def put_over_http(node: NodeProcess, queue: str, name: str) -> str:
    insert = {"queue": queue, "value": {"name": name}, "keep_ms": 3_600_000}
    body = json.dumps({"inserts": [insert]}).encode()
    request = Request(f"{node.http_url}/v1/modify", body, {"Content-Type": "application/json"})
    with build_opener(ProxyHandler({})).open(request) as response:
        return json.load(response)["inserted"][0]["id"]


@pytest.fixture
def flags():
    with fresh_flags(shared_server()) as flags:
        yield flags


@pytest.fixture
def node(tmp_path: Path, flags):
    text, http = (f"127.0.0.1:{port}" for port in free_ports(2))  # the same after a restart
    with NodeProcess(tmp_path / "node", *flags, "--text", text, "--http", http) as node:
        yield node


async def test_job_from_before_restore_completes_no_new_job(node, flags):
    # Procrastinate 3.10.0 and PgQueuer 1.6.0: a restore resets the sequence of ids, so the worker of an old job
    # completes a new job that has its id.
    server, dsn, schema = shared_server(), flags[3], flags[5]
    app = raftq.App("/shop", node.text_url)
    unique_ids, may_end = {}, asyncio.Event()

    @app.job(keep="1h")
    async def pack(name: str) -> str:
        unique_ids[name] = raftq.current_job().unique_id
        await may_end.wait()
        return name

    async def start_three(age: str) -> list[str]:
        ids = [
            await asyncio.to_thread(put_over_http, node, pack.queue, f"{age} http"),
            (await pack.aenqueue(f"{age} python")).id,
            (await pack.options(key="k").aenqueue(f"{age} key")).id,
        ]
        await until(lambda: sum(name.startswith(age) for name in unique_ids) == len(ids))
        return ids

    server.run("pg_dump", "--format=custom", "--schema", schema, "--file", "dump", dsn)
    with app.client:
        async with serving(app.worker(concurrency=6)):
            old_ids = await start_three("old")
            node.kill()  # its queries could deadlock with the restore
            server.run("pg_restore", "--clean", "--single-transaction", "--dbname", dsn, "dump")
            await asyncio.to_thread(node.start)
            new_ids = await start_three("new")
            may_end.set()
            results = [await pack.job(id=id_).aresult(timeout=60) for id_ in new_ids]
    assert results == ["new http", "new python", "new key"]
    assert len({*old_ids, *new_ids}) == len({*unique_ids.values()}) == 6

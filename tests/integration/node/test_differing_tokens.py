"""``raftq check`` names the nodes whose tokens differ, on both backends."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from tests.support.postgres.server import fresh_schema, shared_server
from tests.support.processes.secured_node import run_raftq

from free_ports import free_ports
from raftq.wire.tokens import digest_of, entry_text
from raftq_cluster.auth.store import TokenStore
from raftq_cluster.config.settings import Address, Settings
from raftq_cluster.node import Node, NodeInfo
from raftq_cluster.observability import token_comparison

ANY = Address("127.0.0.1", 0)
OPS = entry_text("ops", digest_of("rq_ops"), ["all:*"])
REVOKED = entry_text("revoked", digest_of("rq_revoked"), ["all:*"])


async def backend_settings(backend: str, folder: Path, stack: AsyncExitStack) -> list[dict]:
    """Return the settings that make two nodes a cluster."""
    if backend == "postgres":
        database = await stack.enter_async_context(fresh_schema(shared_server()))
        return [{"postgres_dsn": database.dsn, "postgres_schema": database.schema}] * 2
    ports = free_ports(2)
    (secret := folder / "secret").write_text("s" * 32)
    secret.chmod(0o600)
    members = f"n1=127.0.0.1:{ports[0]},n2=127.0.0.1:{ports[1]}"
    shared = {"initial_cluster": members, "cluster_secret_file": str(secret)}
    return [
        shared | {"peer": Address("127.0.0.1", port), "data_dir": f"{folder}/{port}"}
        for port in ports
    ]


@pytest.mark.asyncio
@pytest.mark.parametrize("backend", ["raft", "postgres"])
async def test_check_warns_while_a_node_keeps_a_revoked_token(tmp_path, monkeypatch, backend):
    monkeypatch.setattr(token_comparison, "TOLERATED_S", 0)
    stopping = asyncio.Event()
    ready: asyncio.Queue[NodeInfo] = asyncio.Queue()
    async with AsyncExitStack() as stack:
        chosen = await backend_settings(backend, tmp_path, stack)
        nodes = await stack.enter_async_context(asyncio.TaskGroup())
        stack.callback(stopping.set)
        for id_, tokens, more in zip(("n1", "n2"), (OPS, OPS + REVOKED), chosen, strict=True):
            (file := tmp_path / f"{id_}.toml").write_text(tokens)
            settings = Settings(
                backend=backend, node_id=id_, http=ANY, text=ANY, tokens=str(file), **more
            )
            nodes.create_task(Node(settings, stopping).run(ready.put_nowait))
        env = {"RAFTQ_URL": f"raftq://{(await ready.get()).text}", "RAFTQ_TOKEN": "rq_ops"}

        async def output_of(*words: str) -> str:
            return (await asyncio.to_thread(run_raftq, *words, cwd=tmp_path, **env)).stdout

        async def until_check_prints(text: str) -> None:
            async with asyncio.timeout(60):
                while text not in await output_of("check"):
                    pass

        await until_check_prints("WARNING: The tokens of n2 have differed from those of n1")
        cluster = await output_of("cluster", "-o", "json")
        assert '"n2"' in cluster
        assert TokenStore(file).digest not in cluster
        file.write_text(OPS)
        await until_check_prints("OK: ")

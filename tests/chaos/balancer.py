"""A real HAProxy in front of all nodes, which gives the application one address for each protocol."""

import asyncio
import os
import shutil
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

from free_ports import free_ports
from tests.chaos.networks.api import HTTP, TEXT, Network

START_S: Final = 30.0
_UNPACKED: Final = Path(sys.prefix) / "debian"  # where scripts/lib/install-debian unpacks packages
_PUBLISHED: Final = Path(__file__).parents[2] / "deploy/haproxy.cfg"
_PROTOCOLS: Final = {"bind :7979": TEXT, "bind :7677": HTTP}


def configuration(network: Network, hosts: Sequence[str], ports: dict[str, int]) -> str:
    """Return ``deploy/haproxy.cfg`` with this cluster's addresses. ``ports`` maps each protocol to HAProxy's port."""
    lines = []
    for line in map(str.strip, _PUBLISHED.read_text("utf-8").splitlines()):
        if line.startswith("bind "):
            protocol = _PROTOCOLS[line]
            lines.append(f"bind 127.0.0.1:{ports[protocol]}")
            for host in hosts:
                ip, port = network.client_address(host, protocol)
                _, check_port = network.client_address(host, HTTP)
                lines.append(f"server {host} {ip}:{port} port {check_port}")
        elif not line.startswith("server "):
            lines.append(line)
    return "\n".join(lines) + "\n"


@asynccontextmanager
async def load_balancer(
    folder: Path, network: Network, hosts: Sequence[str]
) -> AsyncIterator[list[str]]:
    """Run HAProxy in front of ``hosts``, and yield the URLs at which the sample application can reach it.

    HAProxy runs on the clients' host. If ``hosts`` is empty, it is not started.
    """
    if not hosts:
        yield []
        return
    ports = dict(zip((TEXT, HTTP), free_ports(2), strict=True))
    (config := folder / "haproxy.cfg").write_text(configuration(network, hosts, ports))
    program = shutil.which("haproxy") or Path(sys.prefix) / "bin" / "haproxy"
    libraries = os.pathsep.join(map(str, _UNPACKED.glob("usr/lib/*-linux-*")))
    with (folder / "haproxy.log").open("ab") as log:
        process = await asyncio.create_subprocess_exec(
            program, "-db", "-f", config, stdout=log, stderr=log,
            env=os.environ | {"LD_LIBRARY_PATH": libraries},
        )  # fmt: skip
    try:
        async with asyncio.timeout(START_S):
            await _until_listening(process, ports[HTTP])
        text = f"raftq://127.0.0.1:{ports[TEXT]}"
        http = f"http://127.0.0.1:{ports[HTTP]}"
        yield [text, text, http]
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def _until_listening(process: asyncio.subprocess.Process, port: int) -> None:
    while process.returncode is None:
        with suppress(OSError):
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.close()
            return
        await asyncio.sleep(0.05)
    raise RuntimeError(f"HAProxy exited with code {process.returncode}; see haproxy.log")

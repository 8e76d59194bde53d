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
_UNPACKED: Final = Path(sys.prefix) / "debian"  # by scripts/lib/install-debian
_DEFAULTS: Final = """\
defaults
    mode tcp
    timeout connect 1s
    timeout check 1s
    timeout client 10m
    timeout server 10m
    option redispatch 1
    option httpchk GET /readyz
    default-server check inter 500ms fall 2 rise 1
"""
# Text connections outlive a failed check, as they do at a Kubernetes Service, so their clients must leave by
# themselves. An HTTP client cannot notice a hung node, because its pings may reach another one.
_SERVER_OPTIONS: Final = {TEXT: "", HTTP: "on-marked-down shutdown-sessions"}


def configuration(network: Network, places: Sequence[str], ports: dict[str, int]) -> str:
    """Return the text of ``haproxy.cfg``. ``ports`` has the balancer's own port for each protocol."""
    lines = []
    for protocol, options in _SERVER_OPTIONS.items():
        lines += [f"listen {protocol}", f"    bind 127.0.0.1:{ports[protocol]}"]
        for place in places:
            host, port = network.client_address(place, protocol)
            _, check_port = network.client_address(place, HTTP)
            lines.append(f"    server {place} {host}:{port} port {check_port} {options}")
    return _DEFAULTS + "\n".join(lines) + "\n"


@asynccontextmanager
async def balanced(
    folder: Path, network: Network, places: Sequence[str]
) -> AsyncIterator[list[str]]:
    """Run HAProxy where the clients are, and yield a URL for each app. Without ``places``, do nothing."""
    if not places:
        yield []
        return
    ports = dict(zip((TEXT, HTTP), free_ports(2), strict=True))
    (config := folder / "haproxy.cfg").write_text(configuration(network, places, ports))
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
        text, http = f"raftq://127.0.0.1:{ports[TEXT]}", f"http://127.0.0.1:{ports[HTTP]}"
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

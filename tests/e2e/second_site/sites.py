"""Three voters and a distant learner with TLS and tokens, each in a network namespace."""

import asyncio
import shutil
import sys
from pathlib import Path
from typing import Final

import raftq
from raftq_cluster.commands.dev.proxies import CLIENTS
from tests.chaos.networks.api import TEXT, Impairment
from tests.chaos.networks.namespaces import Namespaces
from tests.support.processes.node import NodeProcess, child_environment, run_raftq, run_raftqd

FIRST_SITE: Final = ("n1", "n2", "n3")
FAR: Final = "far"
HOSTS: Final = (*FIRST_SITE, FAR)
ONE_WAY_MS: Final = 25
TIMEOUT_S: Final = 3.0  # short, so that calls to the lost site do not add to the measured downtime


class Sites:
    """The nodes, with the flags of docs/second-site.md. They never change."""

    def __init__(self, folder: Path, network: Namespaces) -> None:
        self.folder = folder
        self._network = network
        names = [f"{host}={network.client_address(host, TEXT)[0]}" for host in HOSTS]
        run_raftq("cert", "dev", *names, "--out", ".", cwd=folder).check_returncode()
        token = run_raftq(
            "token", "new", "ops", "--grant", "all:*", "--file", "tokens.toml", cwd=folder
        )
        self._credentials = raftq.Credentials(token=token.stdout.strip(), ca=str(folder / "ca.pem"))
        self.nodes = {
            host: NodeProcess(folder / host, *self._flags(host), before=self._enter(host))
            for host in HOSTS
        }

    def _flags(self, host: str) -> list[str]:
        peer = self._network.peer_address
        founders = ",".join(f"{name}={peer(name)}" for name in FIRST_SITE)
        return [
            *[word for word in self._network.flags(host) if word != "--insecure"],
            "--node-id", host, "--join", ",".join(map(peer, HOSTS)),
            *(["--learner"] if host == FAR else ["--initial-cluster", founders]),
            "--peer-cert", f"{host}.pem", "--peer-key", f"{host}.key", "--peer-ca", "ca.pem",
            "--tls-cert", f"{host}.pem", "--tls-key", f"{host}.key", "--tokens", "tokens.toml",
        ]  # fmt: skip

    def _enter(self, host: str) -> tuple[str, ...]:
        return ("nsenter", f"--net={self._network.namespace(host)}")

    def client(self, *hosts: str, timeout_s: float = TIMEOUT_S) -> raftq.AsyncClient:
        addresses = ["{}:{}".format(*self._network.client_address(host, TEXT)) for host in hosts]
        url = f"raftqs://{','.join(addresses)}"
        return raftq.AsyncClient(url, credentials=self._credentials, timeout=timeout_s)

    async def add_distance(self) -> None:
        """Delay the packets between the sites. Clients are near both."""
        slow = dict.fromkeys(FIRST_SITE, Impairment(delay_ms=ONE_WAY_MS, only_to=(FAR,)))
        await self._network.set_slow({**slow, FAR: Impairment(ONE_WAY_MS, only_to=FIRST_SITE)})

    async def lose_first_site(self) -> None:
        """Drop the packets on their way to the second site, kill the first site's nodes, and then drop all packets."""
        await self._network.set_cuts([(host, FAR) for host in FIRST_SITE])
        for host in FIRST_SITE:
            self.nodes[host].kill()
        links = [(host, other) for host in FIRST_SITE for other in (FAR, CLIENTS)]
        await self._network.set_cuts([*links, *[(target, source) for source, target in links]])

    async def restore_network(self) -> None:
        await self._network.set_cuts([])

    async def start(self, *hosts: str) -> None:
        """Start nodes together. Raises ``NodeFailedError`` if one exits before it opens its ports."""
        await asyncio.gather(*(asyncio.to_thread(self.nodes[host].start) for host in hosts))

    async def fail_over(self) -> None:
        """Stop the learner, make it a new cluster, and start it."""
        await asyncio.to_thread(self.nodes[FAR].stop)
        # The command probes the other members, so it has to run at the second site.
        command = await asyncio.create_subprocess_exec(
            *self._enter(FAR), sys.executable, "-m", "raftq_cluster",
            "force-new-cluster", "--yes", "--data-dir", FAR, *self._flags(FAR),
            cwd=self.folder, env=child_environment(), stdout=asyncio.subprocess.DEVNULL,
        )  # fmt: skip
        assert await command.wait() == 0, "force-new-cluster has failed"
        await self.start(FAR)

    async def export_offline(self, host: str) -> Path:
        """Export the tasks of a stopped node, as its report advises."""
        file = self.folder / f"{host}.export"
        file.unlink(missing_ok=True)
        arguments = ("recover", "--data-dir", host, "--export", file.name)
        (await asyncio.to_thread(run_raftqd, *arguments, cwd=self.folder)).check_returncode()
        return file

    def empty(self, *hosts: str) -> None:
        for host in hosts:
            self.nodes[host].kill()
            shutil.rmtree(self.nodes[host].data_dir)

    def close(self) -> None:
        for node in self.nodes.values():
            node.kill()

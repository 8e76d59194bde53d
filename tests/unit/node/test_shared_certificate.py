"""A node that has one certificate for clients and peers does not give clients one that its peers refuse."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path
from shutil import copyfile

import pytest

from raftq.cli.certificates import CertificateAuthority
from raftq_cluster.config.settings import Address, Settings
from raftq_cluster.node import Node, NodeInfo

pytestmark = [pytest.mark.asyncio, pytest.mark.slow, pytest.mark.real_time]

ANY = Address("127.0.0.1", 0)


class Installation:
    """The node n1 with its files in ``etc``. They come from the CA in ``old``; another CA is in ``new``."""

    def __init__(self, folder: Path, client_files: str) -> None:
        self._folder = folder
        for name in ("old", "new"):
            authority = CertificateAuthority(folder / name, datetime.now(UTC))
            authority.issue_node_cert("n1", ["n1"], 9)
            authority.issue_node_cert("n2", ["n2"], 9)
        self.etc = etc = folder / "etc"
        etc.mkdir()
        self.copy("old/ca.pem", "ca.pem")
        for name in ("n1", client_files):
            self.copy_pair("old/n1", name)
        settings = Settings(
            node_id="n1", data_dir=str(folder / "data"), http=ANY, text=ANY, peer=ANY,
            peer_cert=f"{etc}/n1.pem", peer_key=f"{etc}/n1.key", peer_ca=f"{etc}/ca.pem",
            tls_cert=f"{etc}/{client_files}.pem", tls_key=f"{etc}/{client_files}.key",
        )  # fmt: skip
        self.stopping = asyncio.Event()
        self.node = Node(settings, self.stopping)
        self.ready: asyncio.Future[NodeInfo] = asyncio.get_running_loop().create_future()

    def copy(self, source: str, name: str) -> None:
        copyfile(self._folder / source, self.etc / name)

    def copy_pair(self, source: str, name: str = "n1") -> None:
        for suffix in (".pem", ".key"):
            self.copy(source + suffix, name + suffix)

    async def is_trusted_after_reload(self, ca: str) -> bool:
        """Return whether a client that trusts only this CA can connect to the host n1."""
        self.node.reload()
        context = ssl.create_default_context(cafile=self._folder / ca / "ca.pem")
        try:
            _, writer = await asyncio.open_connection(
                *self.ready.result().text, ssl=context, server_hostname="n1"
            )
        except ssl.SSLCertVerificationError:
            return False
        writer.close()
        await writer.wait_closed()
        return True


@asynccontextmanager
async def running(folder: Path, client_files: str = "n1") -> AsyncIterator[Installation]:
    it = Installation(folder, client_files)
    async with asyncio.TaskGroup() as group:
        group.create_task(it.node.run(it.ready.set_result))
        await it.ready
        yield it
        it.stopping.set()


@pytest.mark.parametrize("wrong", ["new/n1", "old/n2"])
async def test_reload_keeps_the_certificate_for_clients_if_peers_refuse_the_new_one(
    tmp_path, wrong
):
    async with running(tmp_path) as it:
        it.copy_pair(wrong)
        assert await it.is_trusted_after_reload("old")


@pytest.mark.parametrize("is_ca_first", [True, False])
async def test_reload_replaces_a_stolen_ca_in_either_order(tmp_path, is_ca_first):
    async with running(tmp_path) as it:
        steps = [lambda: it.copy_pair("new/n1"), lambda: it.copy("new/ca.pem", "ca.pem")]
        for step in reversed(steps) if is_ca_first else steps:
            assert await it.is_trusted_after_reload("old")
            step()
        assert await it.is_trusted_after_reload("new")


async def test_reload_takes_a_certificate_of_an_added_ca(tmp_path):
    async with running(tmp_path) as it:
        both = [(tmp_path / ca / "ca.pem").read_text() for ca in ("old", "new")]
        (it.etc / "ca.pem").write_text("".join(both))
        assert await it.is_trusted_after_reload("old")
        it.copy_pair("new/n1")
        assert await it.is_trusted_after_reload("new")


async def test_reload_takes_a_separate_certificate_for_clients_whatever_peers_say(tmp_path):
    async with running(tmp_path, "public") as it:
        it.copy_pair("new/n1")
        it.copy_pair("new/n1", "public")
        assert await it.is_trusted_after_reload("new")

"""A slow name lookup delays the calls of the client and of the command, but does not prevent them."""

import asyncio
import threading
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from unittest.mock import Mock

import pytest
import pytest_asyncio
from click.testing import CliRunner
from tests.support.in_process.node import http_server, listening, running, text_server
from tests.support.slow_resolver import slow_resolver

import raftq
from raftq.cli import invocation
from raftq.cli.main import root
from raftq.client import backup
from raftq.system.name_lookup import SlowLookupError
from raftq.transport import failed_attempts
from raftq.transport.api import RETRY_UNTIL, DefaultTimeout
from raftq.transport.backoff import Backoff
from raftq.transport.failover import Failover, Timeouts
from raftq.transport.http import HttpChannel
from raftq.transport.text import TextChannel
from raftq.transport.urls import parse_urls
from raftq.wire.membership import ClusterRequest
from raftq_cluster.service.access.authentication import Authenticator

pytestmark = pytest.mark.asyncio
LOOKUP_S = 0.3


@pytest_asyncio.fixture
async def ports() -> AsyncIterator[dict[str, int]]:
    """The ports of one node, by scheme."""
    async with (
        running(lambda: time.time_ns() // 1_000_000) as node,
        listening(http_server(Authenticator(node.service, None, any_host=True))) as http,
        listening(text_server(node.authenticator)) as text,
    ):
        yield {"http": http.address[1], "raftq": text.address[1]}


def url_of(scheme: str, ports: dict[str, int], names: int = 1) -> str:
    return f"{scheme}://" + ",".join(f"n{n}.test:{ports[scheme]}" for n in range(1, names + 1))


@pytest.mark.parametrize(("scheme", "kind"), [("raftq", TextChannel), ("http", HttpChannel)])
@pytest.mark.real_time
async def test_channel_connects_with_the_lookup_of_an_earlier_attempt(ports, scheme, kind):
    channel = kind(*parse_urls(url_of(scheme, ports)))
    with slow_resolver() as resolver:
        with pytest.raises(raftq.ConnectionLost, match=r"DNS lookup of n1\.test") as raised:
            await channel.send("time", b"{}", 5.0)
        assert not raised.value.maybe_applied
        resolver.answer()
        assert await channel.send("time", b"{}", 30.0)
    await channel.close()


@pytest.mark.slow
@pytest.mark.parametrize(("scheme", "names"), [("raftq", 3), ("http", 1)])
@pytest.mark.real_time
async def test_client_names_the_lookup_when_its_timeout_ends(ports, scheme, names):
    url = url_of(scheme, ports, names)
    with slow_resolver():
        async with raftq.AsyncClient(url, timeout=1) as client:
            with pytest.raises(raftq.ConnectionLost, match="DNS lookup of n"):
                await client.put("/a", 1)


class UnresolvedChannel:
    """Fails three attempts because of a slow lookup, and then responds."""

    name, cluster_id, attempts = "raftq://n1.test:7979", "c1", 0

    async def send(self, *_: object) -> tuple[int, bytes]:
        self.attempts += 1
        if self.attempts <= 3:
            raise raftq.ConnectionLost("slow") from SlowLookupError("slow")
        return 0, b'{"now": 1}'


@pytest.mark.parametrize(
    ("timeout_s", "limit_s", "attempts"),
    [(DefaultTimeout(0.0), 30.0, 4), (DefaultTimeout(0.0), 0.0, 1), (0.0, 30.0, 1)],
)
async def test_failover_extends_only_a_default_timeout_for_a_slow_lookup(
    monkeypatch, timeout_s, limit_s, attempts
):
    monkeypatch.setattr(failed_attempts, "MAX_LOOKUP_S", limit_s)
    channel = UnresolvedChannel()
    timeouts = Timeouts(unreachable_s=0.0, backoff=Backoff(0.001, 0.001))
    with suppress(raftq.ConnectionLost):
        await Failover([channel], timeouts=timeouts).call(
            "time", ClusterRequest(), dict, timeout_s=timeout_s
        )
    assert channel.attempts == attempts


async def test_failover_grows_its_backoff_only_for_failures_other_than_slow_lookups():
    class RefusingChannel(UnresolvedChannel):
        async def send(self, *_: object) -> tuple[int, bytes]:
            reply = await super().send()
            if self.attempts <= 6:
                raise raftq.ConnectionLost("refused")
            return reply

    backoff = Mock(delay_s=Mock(return_value=0.0))
    failover = Failover([RefusingChannel()], timeouts=Timeouts(backoff=backoff))
    await failover.call("time", ClusterRequest(), dict, timeout_s=60.0)
    assert [call.args[0] for call in backoff.delay_s.call_args_list] == [0, 0, 0, 0, 1, 2]


async def test_slow_lookup_does_not_extend_the_retries_of_a_key_that_earlier_calls_have_used():
    failover = Failover([UnresolvedChannel()], timeouts=Timeouts(backoff=Backoff(0.001, 0.001)))
    token = RETRY_UNTIL.set(0.0)
    try:
        with pytest.raises(raftq.ConnectionLost):
            await failover.call("time", ClusterRequest(), dict, timeout_s=DefaultTimeout(30.0))
    finally:
        RETRY_UNTIL.reset(token)


async def run_command(*arguments: str) -> None:
    run, others = CliRunner().invoke, set(threading.enumerate())
    result = await asyncio.to_thread(run, root, arguments, obj=invocation.Invocation())
    # ``raftq cluster`` leaves its calls to the other nodes running. They would reach the fakes of later tests.
    for thread in set(threading.enumerate()) - others:
        if thread.name == "raftq-executor":
            await asyncio.to_thread(thread.join)
    assert result.exit_code == 0, result.output


@pytest.mark.slow
@pytest.mark.parametrize(("scheme", "names"), [("raftq", 3), ("http", 1)])
@pytest.mark.real_time
async def test_command_waits_for_a_slow_lookup(ports, monkeypatch, scheme, names):
    monkeypatch.setattr(invocation, "UNREACHABLE_S", 0.0)
    with slow_resolver(LOOKUP_S):
        await run_command("queues", "--url", url_of(scheme, ports, names))


@pytest.mark.weekly
@pytest.mark.parametrize("command", ["cluster", "check"])
@pytest.mark.real_time
async def test_command_with_a_short_timeout_waits_for_the_second_name_server(ports, command):
    with slow_resolver(5.0):
        await run_command(command, "--url", url_of("raftq", ports, 3))


@pytest.mark.slow
@pytest.mark.real_time
async def test_export_waits_for_a_slow_lookup(ports):
    addresses, chunks = parse_urls(url_of("http", ports)), list[bytes]()
    with slow_resolver(LOOKUP_S):
        await backup.export(addresses, raftq.Credentials(), chunks.append)
    assert chunks

"""A client whose URL names nodes of two clusters: what one of them was sent, the other one never gets."""

import asyncio
import json
import socket

import pytest
from tests.support.client.scripted_node import (
    Call,
    HangUp,
    cluster_document,
    scripted,
    well_behaved,
)

import raftq
from raftq.errors import ConnectionLost
from raftq.model.tasks import ClaimedTasks, Modified
from raftq.system.real_clock import monotonic
from raftq.transport import cluster_ids
from raftq.transport import failover as failover_module
from raftq.transport.backoff import Backoff
from raftq.transport.failover import Failover, Timeouts
from raftq.transport.http import HttpChannel
from raftq.transport.text import TextChannel
from raftq.transport.urls import parse_urls
from raftq.wire.documents import ClaimRequest, ForgetRequest, ModifyRequest

DONE = b'{"inserted":[],"changed":[]}'
AT_ONCE = Backoff(0.0, 0.0)
ONE_ROUND = Backoff(60.0, 60.0)  # the pause after it is longer than the call
LOST = ConnectionLost("the node has gone silent", maybe_applied=True)
NO_LEADER = raftq.Unavailable("no leader")
TOO_OLD = raftq.ProtocolError("there is no verb 'cluster'", code="not_found")


def hang_up(_: Call) -> bytes:
    raise HangUp


class NodeOf:
    """A channel to a node of a cluster. Each call gets the next answer; the last one stays."""

    def __init__(self, cluster_id: str | Exception, *answers: bytes | Exception) -> None:
        self.cluster_id: str | None = None
        self.name = f"node of {cluster_id}"
        self.verbs: list[str] = []
        told = cluster_id if isinstance(cluster_id, Exception) else cluster_document(cluster_id)
        self._told = told if isinstance(told, Exception) else json.dumps(told).encode()
        self._answers = list(answers)

    async def send(self, verb: str, _body: bytes, _timeout_s: float) -> tuple[int, bytes]:
        self.verbs.append(verb)
        await asyncio.sleep(0)
        answer = self._told
        if verb != "cluster":
            answer = self._answers.pop(0) if len(self._answers) > 1 else self._answers[0]
        if isinstance(answer, ConnectionLost):
            self.cluster_id = None
        if isinstance(answer, Exception):
            raise answer
        return 1, answer

    def disconnect_if_idle(self) -> None:
        """Do nothing."""

    async def close(self) -> None:
        """Do nothing."""


def failover(*nodes: NodeOf, backoff: Backoff = ONE_ROUND) -> Failover:
    return Failover(nodes, timeouts=Timeouts(backoff=backoff))


async def modify(client: Failover, key: str = "k", timeout_s: float = 30.0) -> Modified:
    document = ModifyRequest(idempotency_key=key)
    return (await client.call("modify", document, Modified, timeout_s=timeout_s)).reply


@pytest.mark.asyncio
async def test_failover_never_retries_unknown_outcome_in_other_cluster():
    first, second = NodeOf("a", LOST), NodeOf("b", DONE)
    with pytest.raises(
        raftq.OutcomeUnknown, match=r"silent.*node of b.*cluster b.*node of a.*cluster a"
    ) as raised:
        await modify(failover(first, second))
    assert raised.value.idempotency_key == "k"
    assert second.verbs == ["cluster"]


@pytest.mark.asyncio
async def test_failover_pins_caller_retry_to_cluster_by_key():
    first, second = NodeOf("a", DONE, LOST, DONE), NodeOf("b", DONE)
    client = failover(first, second, backoff=AT_ONCE)
    await modify(client, key="another")
    with pytest.raises(raftq.OutcomeUnknown):
        await modify(client, timeout_s=0.0)
    await modify(client)
    assert (first.verbs.count("modify"), second.verbs) == (3, ["cluster"])


@pytest.mark.asyncio
async def test_failover_lets_caller_retry_claim_in_cluster_that_replaces_the_first():
    client = failover(NodeOf("a", LOST, ConnectionLost("refused")), NodeOf("b", b'{"tasks":[]}'))
    claim = ClaimRequest(queues=["q"], idempotency_key="k")
    with pytest.raises(raftq.OutcomeUnknown):
        await client.call("claim", claim, ClaimedTasks, timeout_s=30.0)
    assert (await client.call("claim", claim, ClaimedTasks, timeout_s=30.0)).reply.tasks == []


@pytest.mark.asyncio
async def test_failover_unpins_cluster_after_key_expires(monkeypatch):
    second = NodeOf("b", DONE)
    client = failover(NodeOf("a", LOST, ConnectionLost("refused")), second)
    with pytest.raises(raftq.OutcomeUnknown):
        await modify(client)
    monkeypatch.setattr(failover_module, "monotonic", lambda: monotonic() + 300.0)
    await modify(client)
    assert second.verbs == ["cluster", "modify"]


@pytest.mark.asyncio
async def test_failover_never_retries_unavailable_call_in_other_cluster():
    first, second = NodeOf("a", NO_LEADER), NodeOf("b", DONE)
    with pytest.raises(raftq.Unavailable, match=r"no leader.*cluster b.*cluster a"):
        await modify(failover(first, second))
    assert second.verbs == ["cluster"]


@pytest.mark.asyncio
async def test_failover_returns_to_original_cluster():
    first, second = NodeOf("a", LOST, DONE), NodeOf("b", DONE)
    assert (await modify(failover(first, second, backoff=AT_ONCE))).inserted == []
    assert (first.verbs.count("modify"), second.verbs.count("modify")) == (2, 0)


@pytest.mark.asyncio
async def test_failover_retries_on_other_node_of_same_cluster():
    second = NodeOf("a", DONE)
    await modify(failover(NodeOf("a", LOST), second))
    assert second.verbs == ["cluster", "modify"]


@pytest.mark.asyncio
async def test_failover_sends_no_call_to_node_silent_from_start():
    silent, second = NodeOf(ConnectionLost("silent", maybe_applied=True)), NodeOf("b", DONE)
    await modify(failover(silent, second))
    assert silent.verbs == ["cluster"]


@pytest.mark.asyncio
async def test_failover_uses_node_that_cannot_report_cluster_id():
    first, second = NodeOf(TOO_OLD, LOST), NodeOf("b", DONE)
    await modify(failover(first, second))
    assert second.verbs == ["cluster", "modify"]


@pytest.mark.asyncio
async def test_failover_shares_cluster_id_lookup_between_concurrent_calls():
    first = NodeOf("a", DONE)
    client = failover(first, NodeOf("a", DONE))
    await asyncio.gather(*[modify(client) for _ in range(5)])
    assert first.verbs == ["cluster", *["modify"] * 5]


@pytest.mark.asyncio
async def test_failover_skips_cluster_id_lookup_for_single_node():
    only = NodeOf("a", DONE)
    await modify(failover(only))
    assert only.verbs == ["modify"]


@pytest.mark.asyncio
async def test_failover_warns_with_addresses_of_mixed_clusters(caplog):
    await modify(failover(NodeOf("a", NO_LEADER, DONE), NodeOf("b", DONE), backoff=AT_ONCE))
    (record,) = caplog.records
    assert "node of a belongs to cluster a, and node of b to cluster b" in record.getMessage()


@pytest.mark.asyncio
@pytest.mark.parametrize(("answer", "warnings"), [(LOST, 0), (NO_LEADER, 1)])
async def test_failover_warns_of_replaced_cluster_only_while_it_is_connected(
    caplog, answer, warnings
):
    client = failover(NodeOf("old", answer), NodeOf("new.old", DONE), backoff=ONE_ROUND)
    with pytest.raises(raftq.RaftqError):
        await modify(client)
    assert len(caplog.records) == warnings


@pytest.mark.asyncio
async def test_text_channel_caches_cluster_id_until_disconnect():
    async with scripted() as node:
        channel = TextChannel(*parse_urls(node.url))
        await channel.send("time", b"{}", 20.0)
        channel.cluster_id = "a"
        await channel.send("time", b"{}", 20.0)
        assert channel.cluster_id == "a"
        node.script = hang_up
        with pytest.raises(ConnectionLost):
            await channel.send("time", b"{}", 20.0)
        assert channel.cluster_id is None
        await channel.close()


@pytest.mark.parametrize("scheme", ["raftq", "http"])
@pytest.mark.asyncio
async def test_failover_passes_silent_addresses_before_their_timeout(scheme, monkeypatch):
    monkeypatch.setattr("raftq.transport.cluster_ids.HEAD_START_S", 0.001)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        (address,) = parse_urls(f"{scheme}://127.0.0.1:{silent.getsockname()[1]}")
        channel = TextChannel if scheme == "raftq" else HttpChannel
        client = failover(channel(address), channel(address), NodeOf("a", DONE))
        assert (await modify(client)).inserted == []
        await client.close()


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("view", "moves"),
    [
        ({}, True),
        ({"leader": "n3"}, False),
        ({"cluster_id": "b"}, False),
        ({"is_crowded": True}, False),
    ],
)
async def test_failover_moves_only_to_leader_and_ends_claim_where_it_waits(
    monkeypatch, view, moves
):
    monkeypatch.setattr(cluster_ids, "FIRST_SEARCH_S", 0.0)
    async with scripted() as first, scripted() as second:
        first.script = lambda call: None if call.verb == "claim" else well_behaved(call)
        first.cluster["leader"] = "n2"
        second.cluster |= {"node": "n2", "leader": "n2"} | view
        channels = [TextChannel(*parse_urls(node.url)) for node in (first, second)]
        client = Failover(channels)
        await modify(client)
        first.called.clear()
        claim = ClaimRequest(queues=["q"], idempotency_key="c")
        waiting = asyncio.create_task(client.call("claim", claim, object, timeout_s=30))
        await first.called.wait()
        await client._moving
        await client.call("forget", ForgetRequest(keys=["c"]), object, timeout_s=30)
        assert first.calls[-1].verb == "forget"
        await modify(client)
        assert (second if moves else first).calls[-1].verb == "modify"
        assert (channels[1].cluster_id is not None) == moves  # whether it is still connected
        waiting.cancel()
        await client.close()


@pytest.mark.asyncio
async def test_failover_ends_claim_only_at_its_own_node():
    """Elsewhere, ``forget`` would delete the key with which the isolated node later releases a handed-over task."""
    isolated, other = NodeOf("a", NO_LEADER), NodeOf("a", b"{}")
    client = failover(isolated, other, backoff=AT_ONCE)
    send, is_waiting = isolated.send, asyncio.Event()

    async def hold_claim(verb: str, body: bytes, timeout_s: float) -> tuple[int, bytes]:
        if verb == "claim":
            is_waiting.set()
            await asyncio.Future()
        return await send(verb, body, timeout_s)

    isolated.send = hold_claim
    claim = ClaimRequest(queues=["q"], idempotency_key="c")
    waiting = asyncio.create_task(client.call("claim", claim, object, timeout_s=30))
    await is_waiting.wait()
    with pytest.raises(raftq.Unavailable):
        await client.call("forget", ForgetRequest(keys=["c"]), object, timeout_s=30)
    assert "forget" not in other.verbs
    waiting.cancel()

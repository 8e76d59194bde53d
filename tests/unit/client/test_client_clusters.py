"""A client whose URL names nodes of two clusters: what one of them was sent, the other one never gets."""

import asyncio
import json

import pytest
from tests.support.client.scripted_node import Call, HangUp, cluster_document, scripted

import raftq
from raftq.errors import ConnectionLost
from raftq.model.tasks import Modified
from raftq.transport import failover as failover_module
from raftq.transport.backoff import Backoff
from raftq.transport.event_loop import monotonic
from raftq.transport.failover import Failover, Timeouts
from raftq.transport.text import TextChannel
from raftq.transport.urls import parse_urls
from raftq.wire.documents import ModifyRequest

DONE = b'{"inserted":[],"changed":[]}'
AT_ONCE = Backoff(0.0, 0.0)
ONE_ROUND = Backoff(60.0, 60.0)  # the pause after it is longer than the call
LOST = ConnectionLost("the node has gone silent", maybe_done=True)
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

    async def close(self) -> None:
        """Do nothing."""


def failover(*nodes: NodeOf, backoff: Backoff = ONE_ROUND) -> Failover:
    return Failover(nodes, timeouts=Timeouts(backoff=backoff))


async def modify(client: Failover, key: str = "k", timeout_s: float = 30.0) -> Modified:
    document = ModifyRequest(idempotency_key=key)
    return (await client.call("modify", document, Modified, timeout_s=timeout_s)).reply


@pytest.mark.asyncio
async def test_a_call_of_unknown_outcome_is_not_repeated_in_another_cluster():
    first, second = NodeOf("a", LOST), NodeOf("b", DONE)
    with pytest.raises(
        raftq.OutcomeUnknown, match=r"silent.*node of b.*cluster b.*node of a.*cluster a"
    ) as raised:
        await modify(failover(first, second))
    assert raised.value.idempotency_key == "k"
    assert second.verbs == ["cluster"]


@pytest.mark.asyncio
async def test_a_call_that_the_caller_repeats_with_its_key_stays_in_its_cluster():
    first, second = NodeOf("a", DONE, LOST, DONE), NodeOf("b", DONE)
    client = failover(first, second, backoff=AT_ONCE)
    await modify(client, key="another")
    with pytest.raises(raftq.OutcomeUnknown):
        await modify(client, timeout_s=0.0)
    await modify(client)
    assert (first.verbs.count("modify"), second.verbs) == (3, ["cluster"])


@pytest.mark.asyncio
async def test_when_its_key_has_expired_a_repeated_call_can_go_to_a_new_cluster(monkeypatch):
    second = NodeOf("b", DONE)
    client = failover(NodeOf("a", LOST, ConnectionLost("refused")), second)
    with pytest.raises(raftq.OutcomeUnknown):
        await modify(client)
    monkeypatch.setattr(failover_module, "monotonic", lambda: monotonic() + 300.0)
    await modify(client)
    assert second.verbs == ["cluster", "modify"]


@pytest.mark.asyncio
async def test_a_call_that_was_refused_for_the_moment_is_not_done_in_another_cluster_either():
    first, second = NodeOf("a", NO_LEADER), NodeOf("b", DONE)
    with pytest.raises(raftq.Unavailable, match=r"no leader.*cluster b.*cluster a"):
        await modify(failover(first, second))
    assert second.verbs == ["cluster"]


@pytest.mark.asyncio
async def test_the_first_cluster_can_still_do_the_call():
    first, second = NodeOf("a", LOST, DONE), NodeOf("b", DONE)
    assert (await modify(failover(first, second, backoff=AT_ONCE))).inserted == []
    assert (first.verbs.count("modify"), second.verbs.count("modify")) == (2, 0)


@pytest.mark.asyncio
async def test_a_call_is_repeated_at_another_node_of_the_cluster():
    second = NodeOf("a", DONE)
    await modify(failover(NodeOf("a", LOST), second))
    assert second.verbs == ["cluster", "modify"]


@pytest.mark.asyncio
async def test_a_node_that_is_silent_from_the_beginning_is_not_sent_the_call():
    silent, second = NodeOf(ConnectionLost("silent", maybe_done=True)), NodeOf("b", DONE)
    await modify(failover(silent, second))
    assert silent.verbs == ["cluster"]


@pytest.mark.asyncio
async def test_a_node_that_cannot_tell_its_cluster_is_used_all_the_same():
    first, second = NodeOf(TOO_OLD, LOST), NodeOf("b", DONE)
    await modify(failover(first, second))
    assert second.verbs == ["cluster", "modify"]


@pytest.mark.asyncio
async def test_calls_that_begin_together_share_the_question():
    first = NodeOf("a", DONE)
    client = failover(first, NodeOf("a", DONE))
    await asyncio.gather(*[modify(client) for _ in range(5)])
    assert first.verbs == ["cluster", *["modify"] * 5]


@pytest.mark.asyncio
async def test_the_only_node_of_a_url_is_not_asked():
    only = NodeOf("a", DONE)
    await modify(failover(only))
    assert only.verbs == ["modify"]


@pytest.mark.asyncio
async def test_a_warning_names_the_addresses(caplog):
    await modify(failover(NodeOf("a", NO_LEADER, DONE), NodeOf("b", DONE), backoff=AT_ONCE))
    (record,) = caplog.records
    assert "node of a belongs to cluster a, and node of b to cluster b" in record.getMessage()


@pytest.mark.asyncio
async def test_the_cluster_of_a_node_is_known_until_the_connection_ends():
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

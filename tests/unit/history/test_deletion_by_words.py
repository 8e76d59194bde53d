"""A deletion or a cancellation by text matches whole words, so it spares the data of other customers."""

import json
from collections.abc import Callable, Iterator
from dataclasses import replace

import msgspec
import pytest
from tests.support.client.raftq_command import Opened, Ran, invoke
from tests.unit.history.replicas import Log, Replica

from raftq import Client, Insert
from raftq.testing import MemoryQueue
from raftq.wire.history import DeleteRequest, SearchRequest
from raftq_cluster.history.search import text_of
from raftq_cluster.history.store import DeletedRows
from raftq_cluster.service.refusals import Refusal

Raftq = Callable[[str], Ran]
ADA = "ada@example.org"


@pytest.fixture
def node() -> MemoryQueue:
    return MemoryQueue()


@pytest.fixture
def client(node: MemoryQueue) -> Iterator[Client]:
    with node.client() as client:
        client.configure("/shop/pay", history="1d")
        yield client


@pytest.fixture
def raftq(node: MemoryQueue) -> Raftq:
    return lambda line: invoke(Opened(node), *line.split())


def fail(client: Client, id_: str, value: object, error: str = "Refused", **fields) -> None:
    client.put_many([Insert("/shop/pay", value, id=id_, **fields)])
    client.dead_letter(*client.claim("/shop/pay"), error)


@pytest.mark.parametrize(
    ("text", "own", "other"),
    [
        ("seller=88", {"seller": 88}, {"seller": 880}),
        ("seller=88", {"seller": 88, "n": 1}, {"reseller": 88}),
        ("88", [7, 88], 19.88),
        (ADA, f"Dear\n{ADA},", f"n{ADA}"),
        (ADA, f"Write to {ADA.upper()}.", f"{ADA}.uk"),
        (ADA, f"<{ADA}>", f"mary.{ADA}"),
        (ADA, f"n{ADA} {ADA}", f"CORP\\n{ADA}"),
        ("@example.org", ADA, "ada@example.organic"),
        ("Jos", "«Jos»", "José"),
        ("Иван", "Иван!", "Иванов"),
        ("4821", "order 4821", "0af76519-16cd-4821-8448-eb211c80319c"),
        ("acme", "acme/invoice-1", "acme_eu"),
    ],
)
def test_delete_history_spares_longer_words(client: Client, text, own, other) -> None:
    fail(client, "own", own)
    fail(client, "other", other)
    assert len(client.history.search(text=text).records) == 2
    assert [it.id for it in client.history.search(text=text, whole_words=True).records] == ["own"]
    assert client.history.delete(text=text) == 1
    assert [it.id for it in client.history.search().records] == ["other"]


def test_delete_history_spares_random_headers_and_client_names(node, client: Client) -> None:
    trace = {"traceparent": "00-0af7651916cd43dd8448eb48213c319c-b7ad6b7169203331-01"}
    fail(client, "traced", 7, headers=trace)
    with node.client(claimant="web.48213.0af76519") as web:
        web.delete(web.put("/shop/pay", 7))
    assert len(client.history.search(text="48213").records) == 2
    assert client.history.delete(text="48213") == 0


def test_history_command_shows_what_it_deletes_and_keeps(client: Client, raftq: Raftq) -> None:
    fail(client, "ada", ADA)
    fail(client, "nada", f"n{ADA}")
    command = f"history --text {ADA} --delete -o id"
    assert raftq(f"{command} --dry-run").out == "ada\n"
    asked = raftq(command)
    assert (asked.out, "Delete 1 record of all queues" in asked.err) == ("ada\n", True)
    assert "within a longer word" in raftq(f"{command} --yes").err
    assert raftq(f"history --text n{ADA} --delete --yes").err == "deleted 1 record\n"


@pytest.mark.parametrize("command", ["rm --queue /shop/pay/err", "cancel /shop --state failed"])
def test_action_by_error_text_spares_longer_words(client: Client, raftq: Raftq, command) -> None:
    for seller in ("880", "88", "188"):
        fail(client, f"s{seller}", {}, f"LookupError: no seller {seller}")
    assert ": 1 task " in raftq(f"{command} --err 88 --dry-run").err
    assert raftq(f"{command} --err 88 --yes").err.startswith("1 task ")
    assert sorted(it.id for it in client.tasks("/shop/pay/err")) == ["s188", "s880"]


@pytest.mark.asyncio
async def test_deletion_by_text_is_refused_until_the_upgrade_is_finalized(monkeypatch) -> None:
    log = Log()
    status = replace(log.status(), log_format=2)
    monkeypatch.setattr(log, "status", lambda: status)
    view = Replica(log).view
    await log.end(ADA, f"n{ADA}")
    with pytest.raises(Refusal, match="raftq cluster upgrade"):
        await view.delete(DeleteRequest(text=ADA), "d")
    with pytest.raises(Refusal, match="raftq cluster upgrade"):
        await view.search(SearchRequest(text=ADA, whole_words=True))
    record, _ = (await view.search(SearchRequest(text=ADA))).records
    assert (await view.delete(DeleteRequest(id=record.id), "d")).deleted == 1


def test_only_a_deletion_by_text_has_the_field_that_older_nodes_refuse() -> None:
    requests = [DeleteRequest(text=ADA), DeleteRequest(group="acme", whole_words=True)]
    assert json.loads(msgspec.json.encode(requests)) == [
        {"text": ADA, "whole_words": True},
        {"group": "acme"},
    ]


def test_stored_deletion_of_an_older_format_still_matches_longer_words() -> None:
    stored = msgspec.json.decode(b'{"text": "ada"}', type=DeletedRows)
    assert text_of(stored, in_any_layout=stored.in_any_layout).matches("", ["nada"], b"")

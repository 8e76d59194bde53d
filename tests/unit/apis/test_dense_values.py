"""A node builds no Python objects for the items of a large value, because that would pause it for seconds.

Decoded, the value here takes over twenty times the memory of its text, which a few copies of the text do not reach.
"""

import tracemalloc
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import pytest
from msgspec import Raw, json
from tests.support.in_process.http_node import JSON, serving
from tests.support.in_process.services import ask
from tests.support.in_process.shard_pair import joined_shards

from raftq.wire.formats import decode
from raftq_cluster.apis.verbs import VERBS, call

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]

DENSE: Final = Raw(b'{"\\u00e4":[' + b"[[[[[[]]]]]]," * 18_000 + b"0]}")
WIDE: Final = Raw(b"{%b}" % b",".join(b'"%x":0' % number for number in range(25_000)))
START: Final = {"t": 1, "in": [["start", {}, "seed"]], "out": [["step", "s", 0]]}
# Where the value is: in these fields of the workflow's last change, or of its last journal entry.
PLACES: Final[dict[str, tuple[dict[str, Any], dict[str, Any]]]] = {
    "argument": ({"value": DENSE}, {}),
    "many arguments": ({"value": WIDE}, {}),
    "progress": ({"job_header": {"progress": DENSE}}, {}),
    "result": ({"result": {"value": DENSE}}, {}),
    "result of a dependency": ({}, {"in": [["start", {}, "seed", 0, {"j": DENSE}]]}),
    "result of a step": ({}, {"in": [["done", 1, DENSE]]}),
    "meta of a result": ({}, {"in": [["done", 1, 0, DENSE]]}),
    "signal": ({}, {"in": [["signal", "a", DENSE, "1"]]}),
}
READS: Final[list[tuple[str, dict[str, Any]]]] = [
    ("workflows", {"id": "u"}),
    ("workflows", {}),
    ("job", {"id": "u"}),
    ("task", {"id": "u"}),
    ("jobs", {"path": "/blog", "text": "0"}),
    ("search_history", {"id": "u"}),
    ("signal_workflow", {"id": "u", "name": "a", "signal_id": "1", "wait_ms": 1}),
    ("fork_workflow", {"id": "u", "step": 1, "dry_run": True}),
]


@contextmanager
def without_decoding(what: str) -> Iterator[None]:
    tracemalloc.start()
    try:
        yield
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 14 * len(DENSE), what


@pytest.mark.parametrize("place", PLACES)
async def test_reads_through_another_shard_decode_no_large_value(place: str) -> None:
    fields, entry = PLACES[place]
    appends = [
        {"id": "u", "claims": 0, "position": position, "value": value}
        for position, value in enumerate([START, {"t": 2, **entry}])
    ]
    end = {"id": "u", "version": 0, "queue": "/blog/w/done/gc=0", "delay_ms": 10**6, **fields}
    async with joined_shards(far="blog") as shards:
        service = shards["main"]
        await ask(service, "configure", pattern="/blog/*", history_ms=10**9)
        insert = {"queue": "/blog/w", "id": "u", "kind": "workflow", "value": {}}
        await ask(service, "modify", inserts=[insert], appends=appends)
        await ask(service, "search_history", id="u")  # which opens the history
        with without_decoding("the end and its record"):
            await ask(service, "modify", changes=[end | {"force": True}])
            assert (await ask(service, "search_history", id="u")).records
        for verb, request in READS:
            with without_decoding(verb):
                await call(service, VERBS[verb], decode(json.encode(request), VERBS[verb].request))


@pytest.mark.parametrize(
    ("path", "fields"),
    [
        ("/v1/workflows/start", {"arguments": DENSE}),
        ("/v1/workflows/signal", {"name": "a", "start": {"arguments": DENSE}}),
        ("/v1/workflows/signal", {"name": "a", "start": {}, "value": DENSE, "wait_ms": 1}),
    ],
)
async def test_start_and_signal_decode_no_large_value(path: str, fields: dict[str, Any]) -> None:
    body = json.encode({"workflow": "/blog/w", "key": "k", **fields})
    async with serving() as node, node.peer() as peer:
        with without_decoding(path):
            answer = await peer.ask("POST", path, JSON, body=body)
    assert answer.status == 200, answer


@pytest.mark.parametrize("fields", [{"start": {"arguments": [1]}}, {"start": {}, "meta": None}])
async def test_signal_refuses_undecoded_field_that_is_no_object(fields: dict[str, Any]) -> None:
    document = {"workflow": "/blog/w", "key": "k", "name": "a", **fields}
    async with serving() as node, node.peer() as peer:
        answer = await peer.ask("POST", "/v1/workflows/signal", document=document)
    assert "must be an object" in answer.document()["detail"]


@pytest.mark.parametrize("padding", range(12))
async def test_search_history_finds_escaped_text_wherever_the_value_is_cut(padding: int) -> None:
    value = Raw(b'"%b\\\\u00e4\\/%b"' % (b"x" * padding, b"\\ud83d\\uDE00" * 10_000))
    async with joined_shards() as shards:
        service = shards["main"]
        await ask(service, "configure", pattern="/blog/*", history_ms=10**9)
        await ask(service, "modify", inserts=[{"queue": "/blog/j", "id": "j", "value": value}])
        await ask(service, "modify", deletes=[{"id": "j", "version": 0}])
        (record,) = (await ask(service, "search_history", text="u00e4/😀")).records
    assert record.truncated == ["value"]

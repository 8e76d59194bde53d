"""EntroQ's cases once more over gRPC, and what only gRPC has: deadlines, streams, flow control."""

import asyncio
import json
import subprocess
import sys
from inspect import signature
from math import isfinite
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf import descriptor_pb2, json_format
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from hyperframe.frame import RstStreamFrame
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import Raw
from tests.conformance.entroq import test_entroq_docs, test_entroq_edges, test_entroq_tasks
from tests.support.auth.tokens import Tokens, secret_of
from tests.support.in_process.http_node import Node, serving
from tests.support.in_process.node import START_MS
from tests.support.protocols.grpc_peer import call, connected, grpc_entroq, message
from tests.support.reference_cycles import no_cyclic_garbage
from tests.support.state_machine.old_store import old_machine

from raftq import AsyncClient
from raftq.wire.formats import MAX_NESTING
from raftq_cluster.dialects.entroq import protobuf
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.refusals import Refusal

pytestmark = pytest.mark.memory_only

NOT_OVER_GRPC = {
    "test_blocked_claim_ends_with_caller_and_takes_nothing",  # it cuts an HTTP connection
    "test_30_claim_drains_small_queues_first_with_five_workers",  # it takes seconds
}
CASES = {
    name: (module, case)
    for module in (test_entroq_tasks, test_entroq_edges, test_entroq_docs)
    for name, case in vars(module).items()
    if name.startswith("test_") and [*signature(case).parameters] == ["protocol"]
}
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\4\0\0\0\0\0"
HEALTH = "/grpc.health.v1.Health/Check"


@pytest.mark.parametrize("name", sorted(CASES.keys() - NOT_OVER_GRPC))
@pytest.mark.asyncio
async def test_grpc_passes_conformance_case(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    module, case = CASES[name]
    monkeypatch.setattr(module, "entroq", grpc_entroq)
    await case(protocol=1)


def claim(queue: str = "/q") -> Any:
    request = message("ClaimRequest")
    request.queues.append(queue)
    return request


def inserts(*values: object, queue: str = "/q") -> Any:
    request = message("ModifyRequest")
    for value in values:
        request.inserts.add(queue=queue).value.string_value = str(value)
    return request


async def code_of(answer: Any) -> str:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await answer
    return str(caught.value.code().name)


async def claims_of_the_next_task(node: Node, channel: grpc.aio.Channel) -> int:
    await call(channel, "Modify", inserts(1))
    return int((await call(channel, "TryClaim", claim())).task.version)


@pytest.mark.asyncio
async def test_grpc_claim_ends_with_cancelled_call_and_takes_nothing() -> None:
    async with serving() as node, connected(node) as channel:
        waiting = call(channel, "Claim", claim())
        await node.until_waiting()
        waiting.cancel()
        await node.until_waiting(0)
        assert await claims_of_the_next_task(node, channel) == 1


@pytest.mark.asyncio
async def test_grpc_claim_ends_with_connection_and_takes_nothing() -> None:
    async with serving() as node, connected(node) as channel:
        async with connected(node) as other:
            waiting = call(other, "Claim", claim())
            await node.until_waiting()
            assert not waiting.done()
        await node.until_waiting(0)
        assert await claims_of_the_next_task(node, channel) == 1


@pytest.mark.asyncio
async def test_grpc_claim_ends_at_deadline() -> None:
    async with serving() as node, connected(node) as channel:
        assert await code_of(call(channel, "Claim", claim(), timeout=0.01)) == "DEADLINE_EXCEEDED"
        await node.until_waiting(0)


@pytest.mark.asyncio
async def test_grpc_long_claim_gets_keepalive_before_proxy_timeout() -> None:
    async with serving() as node, connected(node) as channel:
        # Asked as a stream, because this library keeps the headers of other responses until their end.
        waiting = channel.unary_stream("/api.EntroQ/Claim")(claim().SerializeToString())
        await node.until_waiting()
        node.sweep_connections(later_s=30)
        assert ("entroq-protocol", "1") in tuple(await waiting.initial_metadata())
        await call(channel, "Modify", inserts(1))
        assert [
            message("ClaimResponse").FromString(part).task.version async for part in waiting
        ] == [1]


@pytest.mark.asyncio
async def test_grpc_call_ending_during_ping_does_not_affect_others() -> None:
    async with serving() as node, connected(node) as channel:
        gone = call(channel, "Claim", claim())
        await node.until_waiting()
        other = call(channel, "Claim", claim())
        await node.until_waiting(2)
        (connection,) = node.server._limits._served
        connection.data_received(RstStreamFrame(1, ErrorCodes.CANCEL).serialize())
        node.sweep_connections(later_s=30)
        await node.until_waiting(1)
        await call(channel, "Modify", inserts(1))
        assert (await other).task.version == 1
        assert not gone.done()


@pytest.mark.asyncio
async def test_grpc_disconnect_before_response_is_not_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    client = H2Connection()
    client.initiate_connection()
    fields = {
        ":method": "POST",
        ":scheme": "http",
        ":authority": "n",
        ":path": HEALTH,
        "content-type": "application/grpc",
    }
    client.send_headers(1, list(fields.items()))
    client.send_data(1, bytes(5), end_stream=True)
    client.close_connection()
    async with serving() as node, node.peer() as peer:
        await peer.send(client.data_to_send())
        await peer.end()
    assert caplog.messages == []


@pytest.mark.asyncio
async def test_grpc_stop_makes_waiting_clients_retry() -> None:
    async with serving() as node, connected(node) as channel:
        waiting = call(channel, "Claim", claim())
        await node.until_waiting()
        stopping = asyncio.create_task(node.server.stop(drain_s=60))
        assert await code_of(waiting) == "DEADLINE_EXCEEDED"
        await stopping


@pytest.mark.asyncio
async def test_grpc_long_listing_is_complete_under_flow_control() -> None:
    values = [f"{number}{'x' * 50_000}" for number in range(20)]
    async with serving() as node, connected(node) as channel:
        await call(channel, "Modify", inserts(*values))
        request = message("TasksRequest")
        request.queue = "/q"
        listed = [
            part.tasks[0].value.string_value async for part in call(channel, "StreamTasks", request)
        ]
        assert sorted(listed) == sorted(values)
        assert len((await call(channel, "Tasks", request)).tasks) == len(values)


@pytest.mark.asyncio
async def test_grpc_reports_unsupported_requests() -> None:
    async with serving(limits=Limits(max_body_bytes=1_000)) as node, connected(node) as channel:
        time = message("TimeRequest")
        ask = channel.unary_unary("/api.EntroQ/Nothing", lambda _: b"")
        assert await code_of(ask(time)) == "UNIMPLEMENTED"
        protocol = (("entroq-protocol", "2"),)
        assert await code_of(call(channel, "Time", time, metadata=protocol)) == "UNIMPLEMENTED"
        assert await code_of(call(channel, "Modify", inserts("x" * 1_000))) == "INVALID_ARGUMENT"
        for body in (b"\x3a\x00", b"\x08\x01", b"\x0a\x05a", b"\x0a\x01\xff", b"\xff" * 11):
            ask = channel.unary_unary("/api.EntroQ/TryClaim", lambda _, body=body: body)
            assert await code_of(ask(time)) == "INVALID_ARGUMENT"


@pytest.mark.asyncio
async def test_grpc_enforces_token_permissions_except_health(tmp_path: Path) -> None:
    tokens = Tokens(tmp_path, reader=["read:/q"])
    async with serving(tokens=tokens.store) as node, connected(node) as channel:
        assert await channel.unary_unary(HEALTH)(b"") == b"\x08\x01"
        assert await code_of(call(channel, "TryClaim", claim())) == "UNAUTHENTICATED"
        metadata = (("authorization", f"Bearer {secret_of('reader')}"),)
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await call(channel, "TryClaim", claim(), metadata=metadata)
        assert caught.value.code().name == "PERMISSION_DENIED"
        details = dict(caught.value.trailing_metadata())["grpc-status-details-bin"]
        assert caught.value.details().encode() in details.partition(b"api.AuthzDep")[2]


@pytest.mark.asyncio
async def test_grpc_closes_connection_without_token(tmp_path: Path) -> None:
    tokens = Tokens(tmp_path, reader=["read:/q"])
    async with serving(tokens=tokens.store) as node, node.peer() as peer:
        await peer.send(PREFACE)
        assert await peer.first_byte()
        # A moment in which the client reads slowly must not take the deadline away.
        (connection,) = node.server._limits._served
        connection.pause_writing()
        connection.resume_writing()
        node.sweep_connections(later_s=100)
        await peer.end()
        await node.until_served(0)


@pytest.mark.asyncio
async def test_grpc_names_missing_extra(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    module = "raftq_cluster.dialects.entroq.grpc_connection"
    monkeypatch.setitem(sys.modules, module, None)  # type: ignore[arg-type] # as if it were not there
    async with serving() as node, node.peer() as peer:
        await peer.send(PREFACE)
        assert b"pip install 'raftq[grpc]'" in await peer.end()


JSON = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**53), 2**53)
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(), inner, max_size=4),
    max_leaves=10,
)


@given(JSON)
@settings(max_examples=50)
def test_protobuf_values_match_reference_implementation(value: Any) -> None:
    written = protobuf.write("TaskData", {"value": value})
    data = message("TaskData").FromString(written)
    assert json_format.MessageToDict(data) == ({} if value is None else {"value": value})
    read = protobuf.read("TaskData", data.SerializeToString()).get("value", Raw(b"null"))
    assert json.loads(bytes(read)) == value


@pytest.mark.parametrize("digits", [b"1e999", b"9" * 5_000, b"-1e999"])
def test_protobuf_clamps_number_to_largest_double(digits: bytes) -> None:
    """JSON has no word for infinity, so a client could not read the task, and nor could the next one."""
    written = protobuf.write("TaskData", {"value": json.loads(digits, parse_int=float)})
    assert isfinite(message("TaskData").FromString(written).value.number_value)


def test_descriptor_set_matches_api_proto(tmp_path: Path) -> None:
    """If this fails, run ``scripts/generate descriptors``."""
    fresh = tmp_path / "api.binpb"
    protoc = [
        sys.executable,
        "-m",
        "grpc_tools.protoc",
        "--proto_path=.",
        f"--descriptor_set_out={fresh}",
    ]
    subprocess.run([*protoc, "api.proto"], cwd=protobuf.DESCRIPTOR_SET.parent, check=True)
    parse = descriptor_pb2.FileDescriptorSet.FromString
    assert parse(protobuf.DESCRIPTOR_SET.read_bytes()) == parse(fresh.read_bytes())


def nested(depth: int, *, in_lists: bool) -> Any:
    value: Any = 1
    for _ in range(depth):
        value = [value] if in_lists else {"a": value}
    return value


@pytest.mark.parametrize(("depth", "in_lists"), [(32, False), (48, True)])
def test_read_accepts_the_documented_nesting_and_refuses_deeper_values(
    depth: int, in_lists: bool
) -> None:
    def request(depth: int) -> bytes:
        return protobuf.write(
            "ModifyRequest", {"changes": [{"newData": {"value": nested(depth, in_lists=in_lists)}}]}
        )

    (change,) = protobuf.read("ModifyRequest", request(depth))["changes"]
    assert json.loads(bytes(change["newData"]["value"])) == nested(depth, in_lists=in_lists)
    deepest = request(MAX_NESTING)  # other clients can store this, so ``write`` must encode it
    with pytest.raises(Refusal, match="nested too deeply"):
        protobuf.read("ModifyRequest", deepest)


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"\x12\x02\x78\x01", "a field is unknown"),  # field 15 of an insert
        (b"\x12\x04\x1a\x02\x78\x01", "a field is unknown"),  # field 15 of its value
        (b"\x12\x0b\x1a\x09\x11" + b"\0" * 6 + b"\xf0\x7f", "JSON has no inf"),
    ],
)
def test_read_refuses_unknown_fields_and_infinity_in_nested_messages(
    data: bytes, reason: str
) -> None:
    with pytest.raises(Refusal, match=reason):
        protobuf.read("ModifyRequest", data)


def test_write_encodes_lone_surrogates_and_oversized_counters() -> None:
    written = protobuf.write("Task", {"value": {"\ud800": "é\ud800"}, "version": 2**31})
    assert json_format.MessageToDict(message("Task").FromString(written)) == {
        "value": {"?": "é?"},
        "version": 2**31 - 1,
    }


@pytest.mark.asyncio
async def test_grpc_claim_dead_letters_a_value_that_the_client_cannot_receive() -> None:
    async with (
        serving(state=old_machine(2**32, START_MS)) as node,
        connected(node) as channel,
        AsyncClient("http://{}:{}".format(*node.server.address)) as client,
    ):
        await client.put("/q", "x" * 2**22, id="beyond-32-bits")
        assert not (await call(channel, "TryClaim", claim())).HasField("task")
        (dead,) = await client.tasks("/q/err", omit_values=True)
    assert "that a gRPC client receives" in dead.err


@pytest.mark.parametrize(("item", "count"), [(0, 400_000), ([[[[]]]], 300_000), ("", 1_100_000)])
@pytest.mark.asyncio
async def test_grpc_claim_does_not_convert_a_value_with_too_many_items(item, count, monkeypatch):
    monkeypatch.setattr(protobuf, "_fill_value", lambda *_: pytest.fail("this takes seconds"))
    async with (
        serving() as node,
        connected(node) as channel,
        AsyncClient("http://{}:{}".format(*node.server.address)) as client,
    ):
        await client.put("/q", [item] * count)
        assert not (await call(channel, "TryClaim", claim())).HasField("task")
        assert len(await client.tasks("/q/err", omit_values=True)) == 1


@settings(derandomize=True, max_examples=200)
@given(
    st.recursive(
        st.none() | st.integers() | st.text('1,[{"\\'),
        lambda inner: st.lists(inner) | st.dictionaries(st.text('1,["'), inner),
    )
)
def test_min_value_bytes_is_a_lower_bound(value):
    text = json.dumps(value).encode()
    written = protobuf.write("Task", {"value": json.loads(text, parse_int=float)})
    assert protobuf.min_value_bytes(text) <= len(written)


@pytest.mark.asyncio
async def test_cancelled_call_leaves_no_reference_cycle() -> None:
    with no_cyclic_garbage("raftq_cluster.dialects.entroq.grpc_connection"):
        async with serving() as node, connected(node) as channel:
            waiting = call(channel, "Claim", claim())
            await node.until_waiting()
            waiting.cancel()
            await node.until_waiting(0)

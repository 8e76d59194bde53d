"""Keys, retries, waits and misuse, as the client sees them over nodes that follow a script."""

import asyncio
import gc
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack

import pytest
import pytest_asyncio
from tests.support.client.scripted_node import (
    Call,
    HangUp,
    ScriptedNode,
    reply_fail,
    reply_ok,
    scripted,
    task_document,
    well_behaved,
)

import raftq
import raftq.testing
from raftq import AsyncClient
from raftq.client.calls import BATCH_KEYS, MAX_KEYS, MAX_REQUEST_WAIT_MS, CompletedKeys
from raftq.transport import failover


@pytest_asyncio.fixture
async def nodes() -> AsyncIterator[list[ScriptedNode]]:
    async with AsyncExitStack() as stack:
        yield [await stack.enter_async_context(scripted()) for _ in range(2)]


@pytest_asyncio.fixture
async def client(nodes: list[ScriptedNode]) -> AsyncIterator[AsyncClient]:
    async with AsyncClient([node.url for node in nodes], claimant="me") as client:
        yield client


def hang_up(_: Call) -> bytes:
    raise HangUp


def once(first: Callable[[Call], bytes | None]) -> Callable[[Call], bytes | None]:
    """Follow a script for the first call, and behave after it."""
    scripts = [first]

    def follow(call: Call) -> bytes | None:
        return (scripts.pop() if scripts else well_behaved)(call)

    return follow


def keys(node: ScriptedNode) -> list[str]:
    return [call.document.get("idempotency_key", "") for call in node.calls]


@pytest.mark.asyncio
async def test_client_sends_unique_key_for_writes_and_none_for_reads(client, nodes):
    await client.put("q")
    await client.claim("q")
    await client.renew([raftq.Target("t1", 1)])
    await client.configure("q", paused=True)
    await client.time()
    found = keys(nodes[0])
    assert len(set(found[:4])) == 4
    assert all(found[:4])
    assert found[4] == ""


@pytest.mark.asyncio
async def test_clients_never_share_keys(nodes):
    found: list[str] = []
    for _ in range(2):
        async with AsyncClient(nodes[0].url) as client:
            await client.put("q")
    found = keys(nodes[0])
    assert len(set(found)) == 2


@pytest.mark.asyncio
async def test_client_retries_lost_response_on_other_node_with_same_key(client, nodes):
    nodes[0].script = hang_up
    assert (await client.put("q", 1)).value == 1
    assert [call.body for call in nodes[1].calls] == [call.body for call in nodes[0].calls]
    assert keys(nodes[1]) == keys(nodes[0]) != [""]


@pytest.mark.asyncio
async def test_client_fails_over_from_leaderless_node(client, nodes):
    nodes[0].script = lambda call: reply_fail(call, "unavailable")
    await client.put("q")
    await client.put("q")
    assert (len(nodes[0].calls), len(nodes[1].calls)) == (1, 2)


@pytest.mark.asyncio
async def test_outcome_unknown_carries_reusable_key(nodes, monkeypatch):
    # The time is over after the first call.
    monkeypatch.setattr(failover, "monotonic", lambda: 100.0 * len(nodes[0].calls))
    nodes[0].script = hang_up
    async with AsyncClient(nodes[0].url, timeout=60, claimant="me") as client:
        with pytest.raises(raftq.OutcomeUnknown) as unknown:
            await client.put("q", 1)
    nodes[0].script = well_behaved
    async with AsyncClient(nodes[0].url, claimant="me") as client:
        await client.put("q", 1, idempotency_key=unknown.value.idempotency_key)
    assert len({call.body for call in nodes[0].calls}) == 1


@pytest.mark.asyncio
async def test_claim_splits_long_wait_into_requests_with_one_key(client, nodes):
    answers = [{"tasks": []}, {"tasks": [task_document(version=1)]}]
    nodes[0].script = lambda call: reply_ok(call, answers.pop(0))
    (task,) = await client.claim("q", wait=5 * MAX_REQUEST_WAIT_MS / 1_000)
    assert task.id == "t1"
    assert [call.document["wait_ms"] for call in nodes[0].calls] == [MAX_REQUEST_WAIT_MS] * 2
    assert len(set(keys(nodes[0]))) == 1


@pytest.mark.asyncio
async def test_claim_continues_with_new_key_when_its_tasks_are_gone(client, nodes):
    """The answer was lost, the lease ended, others did the task; the retry hears that."""
    answers = [{"tasks": [], "gone": True}, {"tasks": [task_document(version=1)]}]
    nodes[0].script = lambda call: reply_ok(call, answers.pop(0))
    (task,) = await client.claim("q", wait=MAX_REQUEST_WAIT_MS / 1_000)
    assert task.id == "t1"
    assert len(set(keys(nodes[0]))) == 2


@pytest.mark.asyncio
async def test_claim_with_caller_key_ends_when_its_tasks_are_gone(client, nodes):
    nodes[0].script = lambda call: reply_ok(call, {"tasks": [], "gone": True})
    assert await client.claim("q", wait=MAX_REQUEST_WAIT_MS / 1_000, idempotency_key="mine") == []
    assert keys(nodes[0]) == ["mine"]


@pytest.mark.asyncio
async def test_claim_sends_short_wait_as_one_request(client, nodes):
    nodes[0].script = lambda call: reply_ok(call, {"tasks": []})
    clock = raftq.testing.ManualClock()
    async with AsyncClient(nodes[0].url, clock=clock) as patient:
        waiting = asyncio.create_task(patient.claim("q", wait=0.5))
        await nodes[0].called.wait()
        clock.jump(500)
        assert await waiting == []
    assert [call.document["wait_ms"] for call in nodes[0].calls] == [500]


# --- keys that may be forgotten ------------------------------------------------------------------


@pytest.mark.asyncio
@pytest.mark.slow
async def test_client_forgets_completed_keys_in_batches(client, nodes):
    for _ in range(BATCH_KEYS):
        await client.put("q")
    used = keys(nodes[0])[:BATCH_KEYS]
    async with asyncio.timeout(30):
        while nodes[0].calls[-1].verb != "forget":
            await client.time()
    forgotten = [call for call in nodes[0].calls if call.verb == "forget"]
    assert [call.document["keys"] for call in forgotten] == [used]


def add(spent: CompletedKeys, number: int, rows: int = 1) -> None:
    spent.add(str(number), rows)
    if spent.needs_flush():
        spent.flush()


@pytest.mark.asyncio
async def test_spent_keys_flushes_sooner_for_large_responses():
    told: list[list[str]] = []

    async def forget(batch: list[str]) -> None:
        told.append(batch)

    spent = CompletedKeys(forget)
    for number in range(25):
        add(spent, number, rows=1_000)
        await asyncio.sleep(0)
    await spent.close()
    assert [len(batch) for batch in told] == [10, 10]


@pytest.mark.asyncio
async def test_client_never_forgets_retried_key(client, nodes):
    nodes[0].script = once(hang_up)
    await client.put("q")
    doubtful = keys(nodes[0])[0]
    for _ in range(BATCH_KEYS):
        await client.put("q")
    async with asyncio.timeout(30):
        while not (forgotten := [call for call in nodes[1].calls if call.verb == "forget"]):
            await client.time()
    assert doubtful not in forgotten[0].document["keys"]


@pytest.mark.asyncio
@pytest.mark.slow
async def test_client_never_forgets_key_of_wait_with_retried_request(nodes):
    clock = raftq.testing.ManualClock()
    empty: list[Call] = []

    def hang_up_then_nothing(call: Call) -> bytes | None:
        empty.append(call)
        if len(empty) == 1:
            raise HangUp
        return well_behaved(call) if len(empty) > 2 else reply_ok(call, {"tasks": []})

    nodes[0].script = hang_up_then_nothing
    async with AsyncClient(nodes[0].url, clock=clock) as client:
        assert await client.claim("q", wait=2 * MAX_REQUEST_WAIT_MS / 1_000)
        for _ in range(BATCH_KEYS):
            await client.put("q")
        async with asyncio.timeout(30):
            while not (told := [call for call in nodes[0].calls if call.verb == "forget"]):
                await client.time()
    assert keys(nodes[0])[0] not in told[0].document["keys"]


@pytest.mark.asyncio
@pytest.mark.slow
async def test_client_never_forgets_caller_keys_or_keys_of_empty_claims(client, nodes):
    nodes[0].script = lambda call: (
        reply_ok(call, {"tasks": []}) if call.verb == "claim" else well_behaved(call)
    )
    for number in range(BATCH_KEYS):
        await client.claim("q")
        await client.put("q", idempotency_key=f"mine.{number}")
    assert {call.verb for call in nodes[0].calls} == {"claim", "modify"}


@pytest.mark.asyncio
async def test_spent_keys_ignores_forget_failure():
    told: list[list[str]] = []

    async def forget(batch: list[str]) -> None:
        told.append(batch)
        raise raftq.Unavailable

    spent = CompletedKeys(forget)
    for number in range(2 * BATCH_KEYS):
        add(spent, number)
        await asyncio.sleep(0)
    await spent.close()
    assert [len(batch) for batch in told] == [BATCH_KEYS, BATCH_KEYS]


@pytest.mark.asyncio
async def test_spent_keys_backlog_is_bounded():
    never = asyncio.Event()
    told: list[list[str]] = []

    async def forget(batch: list[str]) -> None:
        told.append(batch)
        await never.wait()

    spent = CompletedKeys(forget)
    for number in range(MAX_KEYS + 10_000):
        add(spent, number)
        if number == BATCH_KEYS:
            await asyncio.sleep(0)
    never.set()
    while sum(map(len, told)) < MAX_KEYS:
        await asyncio.sleep(0)
    await spent.close()
    assert sum(map(len, told)) == MAX_KEYS + BATCH_KEYS


# --- misuse --------------------------------------------------------------------------------------


@pytest.mark.asyncio
async def test_close_is_idempotent_and_rejects_later_calls(client):
    await client.time()
    await client.close()
    await client.close()
    with pytest.raises(raftq.MisuseError, match="closed"):
        await client.time()


@pytest.mark.asyncio
async def test_close_fails_waiting_calls(client, nodes):
    nodes[0].script = lambda call: None
    waiting = asyncio.create_task(client.claim("q", wait="1m"))
    asking = asyncio.create_task(client.time())
    await nodes[0].called.wait()
    await client.close()
    for call in (waiting, asking):
        with pytest.raises(raftq.RaftqError):
            await call


def test_async_client_rejects_second_event_loop():
    client = raftq.testing.MemoryQueue().async_client()

    async def ask() -> None:
        await client.time()

    asyncio.run(ask())
    with pytest.raises(raftq.MisuseError, match="event loop"):
        asyncio.run(ask())


@pytest.mark.asyncio
async def test_put_rejects_oversized_value_before_sending(nodes):
    async with AsyncClient(nodes[0].url, max_value_bytes=3) as client:
        with pytest.raises(raftq.TooLarge):
            await client.put("q", "long")
    assert nodes[0].calls == []


@pytest.mark.asyncio
async def test_client_generates_claimant_by_default():
    names = {AsyncClient().claimant for _ in range(3)}
    assert len(names) == 3
    assert all(name.isprintable() and " " not in name and len(name) <= 64 for name in names)
    assert AsyncClient(claimant="me").claimant == "me"


# --- answers that are none -----------------------------------------------------------------------


@pytest.mark.parametrize("inserted", [0, 2])
@pytest.mark.asyncio
async def test_modify_raises_outcome_unknown_on_mismatched_response(client, nodes, inserted):
    answer = {"inserted": [task_document()] * inserted, "changed": []}
    nodes[0].script = once(lambda call: reply_ok(call, answer))
    with pytest.raises(raftq.OutcomeUnknown, match="does not match it") as unknown:
        await client.put("q", 1)
    assert nodes[0].calls[-1].document["idempotency_key"] == unknown.value.idempotency_key
    assert (await client.put("q", 1, idempotency_key=unknown.value.idempotency_key)).value == 1


@pytest.mark.asyncio
async def test_dry_run_raises_protocol_error_on_mismatched_response(client, nodes):
    nodes[0].script = once(lambda call: reply_ok(call, {"inserted": [], "changed": []}))
    with pytest.raises(raftq.ProtocolError):
        await client.modify(inserts=[raftq.Insert("q")], dry_run=True)


class SilentNode:
    async def call(self, *_request, **_limits):
        await asyncio.Event().wait()


def test_unclosed_async_client_exits_quietly(caplog):
    async def leave_open():
        client = AsyncClient(transport=SilentNode())
        waiting = asyncio.create_task(client.claim("/none", wait="1m"))
        for _ in range(10):  # turns, until the claim waits for its answer
            await asyncio.sleep(0)
        return waiting

    assert asyncio.run(leave_open()).cancelled()
    gc.collect()
    assert "Task was destroyed but it is pending" not in caplog.text


class EndingProgram:
    """Connections of a program that ends: what it has not looked up by then, it cannot."""

    async def call(self, verb, *_request, **_limits):
        if verb == "forget":
            raise RuntimeError("cannot schedule new futures after shutdown")
        await asyncio.Event().wait()


def test_failed_claim_withdrawal_at_exit_is_silent(caplog):
    async def cancel_claim():
        waiting = asyncio.create_task(
            AsyncClient(transport=EndingProgram()).claim("/none", wait="1m")
        )
        for turn in range(20):
            await asyncio.sleep(0)
            if turn == 10:
                waiting.cancel()

    asyncio.run(cancel_claim())
    gc.collect()
    assert "never retrieved" not in caplog.text


@pytest.mark.asyncio
async def test_client_restores_errors_omitted_from_cached_response(client, nodes):
    nodes[0].script = lambda call: reply_ok(
        call, {"inserted": [], "changed": [task_document(version=2)]}
    )
    failed = raftq.Task(id="t1", version=1, queue="q", at=1, err="old")
    assert (await client.retry(failed, err="boom")).err == "boom"
    assert (await client.release(failed))[0].err == "old"
    assert (await client.retry(failed)).err == ""

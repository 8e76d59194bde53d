"""Failover over channels that do what the test says: what is retried, where, and what is certain after."""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace

import pytest

import raftq
from raftq.errors import ConnectionLost, RaftqError
from raftq.model.tasks import Modified
from raftq.transport.api import WAITS_FOR_CAPACITY
from raftq.transport.backoff import Backoff
from raftq.transport.failed_attempts import FailedAttempts
from raftq.transport.failover import Failover, Timeouts
from raftq.transport.failure_detector import FailureDetector
from raftq.wire import documents, jobs, membership
from raftq.wire.formats import encode
from raftq.wire.membership import ClusterReply

AT_ONCE = Timeouts(try_s=5.0, backoff=Backoff(0.0, 0.0))
DONE = b'{"inserted":[],"changed":[]}'
NOT_SENT = ConnectionLost("refused")
LOST = ConnectionLost("ended", maybe_applied=True)


def failure(code: str) -> RaftqError:
    return raftq.Unavailable("no leader", code=code)


class FakeChannel:
    """Gives one step of its script per call; the last one for ever."""

    name = "a node"
    cluster_id = ""  # it has been asked, and did not tell

    def __init__(self, *steps: bytes | Exception | Callable[[], bytes]) -> None:
        self.steps = list(steps)
        self.bodies: list[bytes] = []
        self.timeouts: list[float] = []
        self.closed = 0

    async def send(self, verb: str, body: bytes, timeout_s: float) -> tuple[int, bytes]:
        self.bodies.append(body)
        self.timeouts.append(timeout_s)
        step = self.steps.pop(0) if len(self.steps) > 1 else self.steps[0]
        if isinstance(step, Exception):
            raise step
        return 5, step if isinstance(step, bytes) else step()

    async def close(self) -> None:
        self.closed += 1


async def modify(*channels: FakeChannel, key: str = "k", timeout_s: float = 10.0, **options):
    failover = Failover(channels, timeouts=AT_ONCE, **options)
    return await call(failover, key=key, timeout_s=timeout_s)


async def call(failover: Failover, *, key: str = "k", timeout_s: float = 10.0):
    document = documents.ModifyRequest(idempotency_key=key)
    return await failover.call("modify", document, Modified, timeout_s=timeout_s)


@pytest.mark.asyncio
async def test_failover_returns_index_reply_and_first_try_flag():
    answer = await modify(FakeChannel(DONE))
    assert (answer.log_index, answer.reply.inserted, answer.is_first_try) == (5, [], True)


@pytest.mark.parametrize(
    "error",
    [
        NOT_SENT,
        LOST,
        raftq.Unavailable("no leader"),
        raftq.Overloaded("waiters", code="too_busy"),
        raftq.OutcomeUnknown("leader lost"),
        raftq.ProtocolError("what is this"),
    ],
)
@pytest.mark.asyncio
async def test_failover_retries_on_next_node_with_same_bytes(error):
    first, second = FakeChannel(error), FakeChannel(DONE)
    answer = await modify(first, second)
    assert not answer.is_first_try
    assert first.bodies == second.bodies
    assert b'"idempotency_key":"k"' in first.bodies[0]


@pytest.mark.parametrize(
    "error",
    [
        raftq.InvalidRequest("no"),
        raftq.DependencyError("no"),
        raftq.TooLarge("no"),
        raftq.PermissionDenied("no"),
        raftq.InternalError("no"),
        raftq.NotFound("no"),
    ],
)
@pytest.mark.asyncio
async def test_failover_raises_non_retryable_error_immediately(error):
    second = FakeChannel(DONE)
    with pytest.raises(type(error)) as raised:
        await modify(FakeChannel(error), second)
    assert raised.value is error
    assert second.bodies == []


@pytest.mark.asyncio
async def test_failover_waits_on_full_queue_unless_disabled():
    full = raftq.Overloaded("max_tasks", code="store_full")
    assert not (await modify(FakeChannel(full), FakeChannel(DONE))).is_first_try
    waits = WAITS_FOR_CAPACITY.set(False)
    with pytest.raises(raftq.Overloaded):
        await modify(FakeChannel(full), FakeChannel(DONE))
    WAITS_FOR_CAPACITY.reset(waits)


@pytest.mark.asyncio
async def test_failover_sticks_to_working_node():
    first, second = FakeChannel(NOT_SENT), FakeChannel(DONE)
    failover = Failover([first, second], timeouts=AT_ONCE)
    for _ in range(3):
        await call(failover)
    assert (len(first.bodies), len(second.bodies)) == (1, 3)


@pytest.mark.asyncio
async def test_failover_advances_once_for_concurrent_failures():
    release = asyncio.Event()

    class Hanging(FakeChannel):
        async def send(self, verb, body, timeout_s):
            self.bodies.append(body)
            await release.wait()
            raise LOST

    first, second, third = Hanging(DONE), FakeChannel(DONE), FakeChannel(DONE)
    failover = Failover([first, second, third], timeouts=AT_ONCE)
    calls = [asyncio.create_task(call(failover)) for _ in range(4)]
    while len(first.bodies) < 4:
        await asyncio.sleep(0)
    release.set()
    await asyncio.gather(*calls)
    assert (len(second.bodies), len(third.bodies)) == (4, 0)


@pytest.mark.asyncio
async def test_failover_cycles_through_nodes_until_one_responds():
    first, second = FakeChannel(NOT_SENT, NOT_SENT, NOT_SENT), FakeChannel(NOT_SENT, DONE)
    await modify(first, second)
    assert (len(first.bodies), len(second.bodies)) == (2, 2)


# --- what is certain in the end ------------------------------------------------------------------


@pytest.mark.asyncio
async def test_failover_timeout_raises_connection_lost_if_never_sent():
    with pytest.raises(raftq.ConnectionLost, match="refused"):
        await modify(FakeChannel(NOT_SENT), timeout_s=0.0)


@pytest.mark.asyncio
async def test_failover_timeout_raises_unavailable_if_not_applied():
    with pytest.raises(raftq.Unavailable, match="no leader"):
        await modify(FakeChannel(failure("unavailable")), timeout_s=0.0)


@pytest.mark.parametrize("error", [LOST, raftq.OutcomeUnknown("leader lost")])
@pytest.mark.asyncio
async def test_failover_timeout_raises_outcome_unknown_with_key(error):
    with pytest.raises(raftq.OutcomeUnknown) as raised:
        await modify(FakeChannel(error), timeout_s=0.0)
    assert raised.value.idempotency_key == "k"


@pytest.mark.parametrize(
    "error",
    [
        NOT_SENT,
        failure("unavailable"),
        raftq.PermissionDenied("token withdrawn"),
        raftq.InternalError("odd"),
    ],
)
@pytest.mark.asyncio
async def test_failover_keeps_outcome_unknown_after_later_failure(error):
    one_round = Timeouts(backoff=Backoff(60.0, 60.0))  # the pause after it is longer than the call
    with pytest.raises(raftq.OutcomeUnknown) as raised:
        await call(Failover([FakeChannel(LOST), FakeChannel(error)], timeouts=one_round))
    assert raised.value.idempotency_key == "k"
    assert raised.value.__cause__ is error


@pytest.mark.parametrize(
    "error", [raftq.DependencyError("no"), raftq.InvalidRequest("no"), raftq.TooLarge("no")]
)
@pytest.mark.asyncio
async def test_failover_resolves_unknown_outcome_by_definitive_rejection(error):
    with pytest.raises(type(error)):
        await modify(FakeChannel(LOST, error))


@pytest.mark.parametrize("error", [LOST, raftq.OutcomeUnknown("leader lost")])
@pytest.mark.asyncio
async def test_failover_raises_outcome_unknown_without_key_for_membership_change(error):
    failover = Failover([FakeChannel(error)], timeouts=AT_ONCE)
    request = membership.RemoveMemberRequest(id="n3")
    with pytest.raises(raftq.OutcomeUnknown) as raised:
        await failover.call("remove_member", request, membership.ClusterReply, timeout_s=0.0)
    assert raised.value.idempotency_key == ""


@pytest.mark.asyncio
async def test_failover_treats_missing_member_after_lost_response_as_unknown():
    missing = raftq.NotFound("no such node", code="member_not_found")
    request = membership.RemoveMemberRequest(id="n3")
    for steps, raised in (([LOST, missing], raftq.OutcomeUnknown), ([missing], raftq.NotFound)):
        failover = Failover([FakeChannel(*steps)], timeouts=AT_ONCE)
        with pytest.raises(raised):
            await failover.call("remove_member", request, membership.ClusterReply, timeout_s=10.0)


@pytest.mark.parametrize(
    "document", [jobs.DeleteTasksRequest(queue="a"), jobs.MoveTasksRequest(queue="a", to="b")]
)
def test_failed_attempts_keeps_outcome_unknown_of_bulk_request(document):
    attempts, unknown = FailedAttempts(document, 0.0), raftq.OutcomeUnknown("leader lost")
    attempts.add(unknown)
    assert isinstance(attempts.final_error(unknown), raftq.OutcomeUnknown)


@pytest.mark.parametrize("action", ["start", "cancel", "status"])
def test_failed_attempts_keeps_outcome_unknown_of_prefix_move(action):
    request = membership.MovePrefixRequest(prefix="news", shard="mail", action=action)
    attempts, unknown = FailedAttempts(request, 0.0), raftq.OutcomeUnknown("leader lost")
    attempts.add(unknown)
    attempts.add(last := raftq.Unavailable("no leader"))
    expected = raftq.Unavailable if action == "status" else raftq.OutcomeUnknown
    assert type(attempts.final_error(last)) is expected


@pytest.mark.asyncio
async def test_failover_never_raises_outcome_unknown_for_reads():
    with pytest.raises(raftq.ConnectionLost):
        await modify(FakeChannel(LOST), key="", timeout_s=0.0)
    with pytest.raises(raftq.Unavailable, match="leader lost"):
        await modify(FakeChannel(raftq.OutcomeUnknown("leader lost")), key="", timeout_s=0.0)


@pytest.mark.asyncio
async def test_failover_gives_up_when_all_nodes_speak_wrong_protocol():
    first, second = (FakeChannel(raftq.ProtocolError("HTTP?")) for _ in range(2))
    with pytest.raises(raftq.ProtocolError):
        await modify(first, second)
    assert (len(first.bodies), len(second.bodies)) == (1, 1)


@pytest.mark.asyncio
async def test_failover_maps_unreadable_response_to_unknown_or_protocol_error():
    with pytest.raises(raftq.OutcomeUnknown, match="cannot be decoded") as unknown:
        await modify(FakeChannel(b'{"inserted":7}'))
    assert unknown.value.idempotency_key == "k"
    with pytest.raises(raftq.ProtocolError, match="cannot be decoded"):
        await modify(FakeChannel(b'{"inserted":7}'), key="")


@pytest.mark.asyncio
async def test_failover_retries_unreadable_response_on_next_node():
    first, second = FakeChannel(b"\xff"), FakeChannel(DONE)
    assert (await modify(first, second)).reply.inserted == []
    assert first.bodies == second.bodies


@pytest.mark.asyncio
async def test_failover_ignores_unknown_response_fields():
    answer = await modify(FakeChannel(b'{"inserted":[],"changed":[],"moon":"full"}'))
    assert answer.reply.changed == []


# --- time ----------------------------------------------------------------------------------------


@pytest.mark.asyncio
async def test_failover_caps_try_timeout_by_remaining_time():
    channel = FakeChannel(NOT_SENT, DONE)
    await modify(channel, timeout_s=3.0)
    assert all(0 < timeout_s <= 3.0 for timeout_s in channel.timeouts)
    patient = FakeChannel(DONE)
    await modify(patient, timeout_s=60.0)
    assert patient.timeouts == [AT_ONCE.try_s]


@pytest.mark.asyncio
async def test_failover_stops_retrying_before_the_idempotency_key_expires(monkeypatch):
    channel = FakeChannel(LOST, *[NOT_SENT] * 40, DONE)
    monkeypatch.setattr("raftq.transport.failover.monotonic", lambda: 10.0 * len(channel.bodies))
    with pytest.raises(raftq.OutcomeUnknown):
        await modify(channel, timeout_s=3_600.0)
    assert 10.0 * len(channel.bodies) <= 240


@pytest.mark.asyncio
async def test_failover_sends_no_retry_after_a_pause_during_its_backoff(monkeypatch):
    channel, paused_s = FakeChannel(LOST, DONE), [0.0]
    monkeypatch.setattr("raftq.transport.failover.monotonic", lambda: sum(paused_s))
    asyncio.get_running_loop().call_soon(paused_s.append, 320.0)
    failover = Failover([channel], timeouts=Timeouts(backoff=Backoff(1e-6, 1e-6)))
    with pytest.raises(raftq.OutcomeUnknown):
        await call(failover, timeout_s=3_600.0)
    assert len(channel.bodies) == 1


@pytest.mark.asyncio
async def test_failover_sends_no_retry_after_a_pause_while_it_asks_for_the_cluster(monkeypatch):
    paused_s = [0.0]
    for module in ("failover", "cluster_ids"):
        monkeypatch.setattr(f"raftq.transport.{module}.monotonic", lambda: sum(paused_s))

    def respond_during_pause() -> bytes:
        paused_s.append(320.0)
        return b"{}"

    second = FakeChannel(respond_during_pause, DONE)
    second.cluster_id = None
    with pytest.raises(raftq.OutcomeUnknown):
        await modify(FakeChannel(LOST), second, timeout_s=3_600.0)
    assert second.bodies == [b"{}"]


@pytest.mark.asyncio
async def test_signal_counts_the_retries_of_a_long_wait_from_its_first_request(monkeypatch):
    """Each request of the wait is a call of its own, but all have one key."""
    unread = b'{"id":"w","accepted":true,"state":"unread"}'
    channel = FakeChannel(*[unread] * 10, *[NOT_SENT] * 20, unread)
    for module in ("transport.failover", "client.calls"):
        monkeypatch.setattr(f"raftq.{module}.monotonic", lambda: 20.0 * len(channel.bodies))
    clock = SimpleNamespace(monotonic=lambda: 20.0 * len(channel.bodies))
    transport = Failover([channel], timeouts=AT_ONCE)
    async with raftq.AsyncClient(transport=transport, clock=clock, timeout=3_600) as client:
        with pytest.raises(raftq.OutcomeUnknown):
            await client.workflows.signal("approve", id="w", wait=240)
    assert 20.0 * len(channel.bodies) <= 240


@pytest.mark.parametrize(("key", "outage"), [("k", NOT_SENT), ("", LOST)])
@pytest.mark.asyncio
async def test_failover_outlasts_long_outage_if_no_key_can_expire(monkeypatch, key, outage):
    channel = FakeChannel(*[outage] * 40, LOST, DONE)
    monkeypatch.setattr("raftq.transport.failover.monotonic", lambda: 10.0 * len(channel.bodies))
    assert (await modify(channel, key=key, timeout_s=3_600.0)).reply.inserted == []


@pytest.mark.asyncio
async def test_failover_adds_wait_time_to_try_timeout():
    channel = FakeChannel(b'{"tasks":[]}')
    failover = Failover([channel], timeouts=AT_ONCE)
    document = documents.ClaimRequest(queues=["q"])
    reply_type = documents.ClaimReply
    await failover.call("claim", document, reply_type, timeout_s=30.0, wait_s=20.0)
    assert channel.timeouts == [AT_ONCE.try_s + 20.0]


@pytest.mark.asyncio
async def test_failover_honors_retry_after():
    busy = raftq.Overloaded("waiters")
    busy.retry_after_ms = 60_000
    with pytest.raises(raftq.Overloaded):  # it would be longer than there is time
        await modify(FakeChannel(busy, DONE), timeout_s=5.0)


def test_backoff_grows_to_cap_with_jitter():
    backoff = Backoff(0.05, 2.0)
    for rounds, longest_s in ((0, 0.05), (1, 0.1), (3, 0.4), (6, 2.0), (10**6, 2.0)):
        pauses = {backoff.delay_s(rounds) for _ in range(50)}
        assert longest_s / 2 <= min(pauses) < max(pauses) <= longest_s


# --- the rest ------------------------------------------------------------------------------------


@pytest.mark.asyncio
async def test_failover_rejects_oversized_request_before_sending(monkeypatch):
    node = ClusterReply("c", "n", "memory", "memory", 1, "n", 1, [], max_body_bytes=10)
    channel = FakeChannel(encode(node))
    monkeypatch.setattr("raftq.transport.failover.MAX_ENVELOPE_BYTES", 5)
    with pytest.raises(raftq.TooLarge) as refused:
        await modify(channel)
    assert (refused.value.limit, refused.value.limit_name) == (10, "max_body_bytes")
    assert channel.bodies == [b"{}"]  # only the question


@pytest.mark.asyncio
async def test_failover_close_closes_channels_and_rejects_calls():
    channels = [FakeChannel(DONE), FakeChannel(DONE)]
    failover = Failover(channels, timeouts=AT_ONCE)
    await failover.close()
    assert [channel.closed for channel in channels] == [1, 1]
    with pytest.raises(raftq.MisuseError, match="closed"):
        await call(failover)


# --- nobody there --------------------------------------------------------------------------------


@pytest.mark.asyncio
async def test_failover_prefers_node_error_to_connection_error():
    said = FakeChannel(raftq.Unavailable("no node waits at that address"))
    with pytest.raises(raftq.Unavailable, match="no node waits at that address"):
        await modify(said, FakeChannel(NOT_SENT), timeout_s=0.0)


@pytest.mark.asyncio
async def test_failover_unreachable_timeout_applies_after_trying_all_nodes():
    timeouts = Timeouts(backoff=Backoff(0.0, 0.0), unreachable_s=0.0)
    channels = [FakeChannel(NOT_SENT) for _ in range(3)]
    with pytest.raises(ConnectionLost):
        await call(Failover(channels, timeouts=timeouts))
    assert [len(channel.bodies) for channel in channels] == [1, 1, 1]


@pytest.mark.asyncio
@pytest.mark.parametrize("sign_of_life", [LOST, raftq.Unavailable("no leader")])
async def test_failover_unreachable_timeout_is_off_once_a_node_was_reached(sign_of_life):
    timeouts = Timeouts(backoff=Backoff(0.0, 0.0), unreachable_s=0.0)
    first = FakeChannel(NOT_SENT, NOT_SENT, DONE)
    answer = await call(Failover([first, FakeChannel(sign_of_life)], timeouts=timeouts))
    assert not answer.is_first_try


@pytest.mark.parametrize("after", [[], [NOT_SENT]], ids=["", "and another node is dead"])
@pytest.mark.parametrize(
    "said",
    [ConnectionLost("n1: the node asks for a certificate"), raftq.Unavailable("no leader")],
    ids=str,
)
def test_failed_attempts_timeout_does_not_hide_node_error(
    said: RaftqError, after: list[RaftqError]
) -> None:
    history = FailedAttempts(None, 0.0)
    late = ConnectionLost(
        "n1: no response in time", maybe_applied=isinstance(said, raftq.Unavailable)
    )
    late.__cause__ = TimeoutError()
    for error in (said, *after, late):
        history.add(error)
    assert history.final_error(late) is (said if late.maybe_applied or not after else NOT_SENT)


# --- errors that concern one node ----------------------------------------------------------------

UNTRUSTED = raftq.UntrustedCertificate("certificate has expired")
NO_LEADER = failure("unavailable")
UNKNOWN_TOKEN = raftq.PermissionDenied("unknown token", code="unauthenticated")


@pytest.mark.parametrize("refusal", [UNTRUSTED, UNKNOWN_TOKEN, raftq.ProtocolError("HTTP?")])
@pytest.mark.parametrize("outage", [NO_LEADER, NOT_SENT])
@pytest.mark.asyncio
async def test_call_outlasts_an_election_although_one_node_refuses_the_client(refusal, outage):
    recovering = FakeChannel(*[outage] * 10, DONE)
    answer = await modify(FakeChannel(refusal), FakeChannel(NOT_SENT), recovering)
    assert answer.reply.inserted == []


@pytest.mark.asyncio
async def test_call_waits_for_the_only_node_that_accepts_the_client():
    electing = FakeChannel(*[NO_LEADER] * 10, DONE)
    answer = await modify(FakeChannel(UNTRUSTED), FakeChannel(UNTRUSTED), electing)
    assert answer.reply.inserted == []


@pytest.mark.parametrize("refusal", [UNTRUSTED, UNKNOWN_TOKEN])
@pytest.mark.asyncio
async def test_call_fails_fast_if_most_nodes_refuse_the_client_and_the_rest_is_down(refusal):
    down = FakeChannel(NOT_SENT)
    with pytest.raises(type(refusal)):
        await modify(FakeChannel(NO_LEADER, refusal), down, FakeChannel(refusal))
    assert len(down.bodies) <= 3


@pytest.mark.asyncio
async def test_call_reports_the_missing_leader_rather_than_one_bad_certificate():
    one_round = Timeouts(backoff=Backoff(60.0, 60.0))
    with pytest.raises(raftq.Unavailable, match="no leader"):
        await call(Failover([FakeChannel(NO_LEADER), FakeChannel(UNTRUSTED)], timeouts=one_round))


@pytest.mark.parametrize(("lost_after_s", "wait_ms"), [(12.0, 8_000), (21.0, 1)])
@pytest.mark.asyncio
async def test_failover_resends_long_poll_for_rest_of_its_wait(lost_after_s, wait_ms, monkeypatch):
    first, second = FakeChannel(LOST), FakeChannel(DONE)
    monkeypatch.setattr(
        "raftq.transport.failover.monotonic", lambda: lost_after_s * len(first.bodies)
    )
    request = documents.TaskRequest(id="a", wait_ms=20_000)
    await Failover([first, second]).call("task", request, Modified, timeout_s=5, wait_s=20)
    assert b'"wait_ms":%d}' % wait_ms in second.bodies[0]


def test_failure_detector_lengthens_timeouts_for_a_while_within_the_deadline(monkeypatch):
    now_s, detector = 0.0, FailureDetector()
    monkeypatch.setattr("raftq.transport.failure_detector.monotonic", lambda: now_s)
    assert detector.timeout_s(1.0, left_s=60) == 1.0
    for _ in range(6):
        detector.note_failure()
    assert [detector.timeout_s(1.0, left_s) for left_s in (60, 8, 2)] == [8.0, 2.0, 1.0]
    now_s = 41.0
    assert detector.timeout_s(1.0, left_s=60) == 1.0


def test_failure_detector_shortens_timeouts_once_a_node_has_answered_promptly(monkeypatch):
    now_s, detector = 0.0, FailureDetector()
    monkeypatch.setattr("raftq.transport.failure_detector.monotonic", lambda: now_s)
    for _ in range(6):
        detector.note_failure()
    timeouts_s = []
    for waited_s in (0.0, 0.9, 0.0, 0.0):  # the late answer starts the calm period again
        now_s += 1.5
        detector.note_answer(waited_s)
        timeouts_s.append(detector.timeout_s(1.0, left_s=60))
    assert timeouts_s == [8.0, 8.0, 8.0, 1.0]


class SlowChannel(FakeChannel):
    """Needs 12 seconds for each answer."""

    async def send(self, verb: str, body: bytes, timeout_s: float) -> tuple[int, bytes]:
        answer = await super().send(verb, body, timeout_s)
        await asyncio.sleep(min(12, timeout_s))
        if timeout_s < 12:
            raise ConnectionLost("no response in time", maybe_applied=True) from TimeoutError()
        return answer


@pytest.mark.asyncio
async def test_failover_gives_a_slow_read_more_time_with_each_attempt():
    channel = SlowChannel(b'{"now":7}')
    failover = Failover([channel], timeouts=AT_ONCE)
    answer = await failover.call("time", documents.TimeRequest(), documents.TimeReply, timeout_s=60)
    assert (answer.reply.now, channel.timeouts) == (7, [5, 10, 20])


@pytest.mark.asyncio
async def test_failover_gives_a_read_no_more_time_after_a_quick_failure():
    channel = FakeChannel(LOST, b'{"now":7}')
    failover = Failover([channel], timeouts=AT_ONCE)
    await failover.call("time", documents.TimeRequest(), documents.TimeReply, timeout_s=60)
    assert channel.timeouts == [5, 5]

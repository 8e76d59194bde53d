"""A proposal is logged at most once and in order, and its caller learns only what is certain (paper, 8)."""

import asyncio
from pathlib import Path

import pytest
from tests.support.virtual.raft_operations import put
from tests.support.virtual.raft_subject import append, members, noops, proposed

from raftq_cluster.backends.raft.log_entries import PROPOSALS, decode_proposals
from raftq_cluster.backends.raft.messages import ForwardProposals, HigherTerm, ProposalsRejected
from raftq_cluster.backends.raft.proposals import forwarding, proposals
from raftq_cluster.backends.raft.proposals.forwarding import LARGE_BYTES
from raftq_cluster.backends.raft.proposals.proposals import WAIT_S
from raftq_cluster.backends.raft.storage.errors import StorageFullError
from raftq_cluster.codec.entries import encode_segment
from raftq_cluster.core.operations import SkipSerials
from raftq_cluster.core.outcomes import Modified, NotDone, Refused

pytestmark = pytest.mark.asyncio

PROCESS = 77  # the process of a peer
PUT_BYTES = len(encode_segment([put("a")]))


def forward(term, *numbers, process=PROCESS):
    rows = tuple((number, encode_segment([put(f"{number}")])) for number in numbers)
    return ForwardProposals(term, process, rows)


def forwarded(n1, peer):
    """Return the proposal numbers in each message that n1 has forwarded to a peer."""
    return [[number for number, _ in each.rows] for each in n1.sent(peer, ForwardProposals)]


def logged(n1):
    """Return the numbers of the proposals in the log of n1."""
    commands = [command for command in n1.node.commands if command[0] == PROPOSALS]
    return [number for command in commands for _, number in decode_proposals(command)[0]]


def codes(*sinks):
    """Return the error codes that the sinks have received. Each must come with a log index."""
    assert all(index >= 0 for sink in sinks for index, _ in sink.calls)
    return [outcome.code for sink in sinks for _, outcomes in sink.calls for outcome in outcomes]


async def run_round_after(n1, seconds):
    n1.group.seconds += seconds
    n1.engine.wake()
    await n1.group.settle()


# --- at the node of the client ------------------------------------------------------------------


@pytest.mark.parametrize("is_voter", [True, False])
async def test_forwarded_proposal_is_answered_only_when_committed(subject, is_voter):
    first, *others = members(3)
    n1 = subject(listed=(first._replace(voter=is_voter), *others))
    told = await n1.submit(put("a"))
    assert forwarded(n1, "n2") == []
    await n1.give("n2", append(1))
    assert n1.sent("n2", ForwardProposals)[0].term == 1
    await n1.give("n2", append(1, rows=proposed(1, (n1.engine.process, 1), put("a"))))
    assert (told.calls, n1.engine.pending_bytes) == ([], PUT_BYTES)
    await n1.give("n2", append(1, after=(1, 1), commit=1))
    assert (type(told.outcomes[0]), n1.engine.pending_bytes) == (Modified, 0)


async def test_proposal_of_earlier_process_does_not_answer_one_with_its_number(subject):
    n1 = subject()
    await n1.give("n2", append(1))
    told = await n1.submit(put("a"))
    await n1.give("n2", append(1, rows=proposed(1, (PROCESS, 1), put("old")), commit=1))
    assert (told.calls, list(n1.node.applier.machine.tasks)) == ([], ["old"])
    own = proposed(1, (n1.engine.process, 1), put("a"))
    await n1.give("n2", append(1, after=(1, 1), rows=own, commit=2))
    assert told.index == 2


async def test_sent_proposal_is_resent_only_after_entry_of_later_term_is_applied(subject):
    """Until then the next leader may commit it. Later proposals wait, so that they do not overtake it."""
    n1 = subject()
    await n1.give("n2", append(1))
    await n1.submit(put("a"))
    await n1.submit(put("b"))
    await n1.give("n3", append(2, rows=noops(1, 2), commit=1))
    await n1.submit(put("c"))
    n1.group.connect("n1", "n3")
    await n1.group.settle()
    assert forwarded(n1, "n3") == []
    await n1.give("n3", append(2, after=(2, 2), commit=2))
    await run_round_after(n1, 0)
    assert forwarded(n1, "n3") == [[1, 2, 3]]


@pytest.mark.parametrize("is_in_log", [True, False])
async def test_new_leader_logs_its_sent_proposal_only_if_its_log_lacks_it(subject, is_in_log):
    n1 = subject()
    await n1.give("n2", append(1))
    told = await n1.submit(put("a"))
    rows = proposed(1, (n1.engine.process, 1), put("a")) * is_in_log
    await n1.give("n2", append(1, rows=rows))
    await n1.follow(1)
    await n1.lead()
    await n1.submit(put("b"))
    assert logged(n1) == [1] * is_in_log
    await n1.acknowledge("n2")
    await run_round_after(n1, 0)
    await n1.acknowledge("n2")
    assert (logged(n1), type(told.outcomes[0])) == ([1, 2], Modified)


async def test_deposed_leader_forwards_unlogged_proposal_at_once(subject):
    n1 = subject()
    await n1.lead()
    await n1.submit(put("a"))  # stays in the queue, behind the uncommitted no-op
    assert logged(n1) == []
    await n1.give("n2", append(2))
    assert forwarded(n1, "n2") == [[1]]


async def test_deposed_leader_forwards_logged_proposal_only_when_it_cannot_commit(subject):
    """Another node may still hold the entry that was overwritten here (paper, figure 8)."""
    n1 = subject()
    await n1.serve()
    told = await n1.submit(put("a"))
    await n1.give("n2", append(2))
    await n1.give("n2", append(2, after=(1, 1), rows=proposed(2, (PROCESS, 1), put("other"))))
    assert forwarded(n1, "n2") == []
    await n1.give("n2", append(2, after=(2, 2), commit=2))
    await run_round_after(n1, 0)
    assert (told.calls, list(n1.node.applier.machine.tasks)) == ([], ["other"])
    assert forwarded(n1, "n2") == [[1]]


async def test_reconnect_resends_proposals_once_and_before_new_ones(subject):
    """The leader would take a number below the highest that it has seen for a duplicate."""
    n1 = subject()
    await n1.give("n2", append(1))
    await n1.submit(put("a"))
    n1.group.connect("n1", "n3")
    await n1.group.settle()
    assert forwarded(n1, "n2") == [[1]]
    n1.group.connect("n1", "n2")
    await n1.submit(put("b"))
    await n1.submit(put("c"))
    assert forwarded(n1, "n2") == [[1], [2], [3]]


@pytest.mark.parametrize("refused", [0, 1])
async def test_refused_resend_is_repeated_before_new_proposals(subject, monkeypatch, refused):
    monkeypatch.setattr(forwarding, "MAX_FORWARD_BYTES", PUT_BYTES)
    n1 = subject()
    await n1.give("n2", append(1))
    await n1.submit(put("a"))
    await n1.submit(put("b"))
    n1.group.connect("n1", "n2")
    n1.node.network.refuse_frame(after=refused)
    await n1.submit(put("c"))
    await run_round_after(n1, 0)
    assert forwarded(n1, "n2") == [[1]] * refused + [[1], [2], [3]]


@pytest.mark.parametrize(
    ("max_bytes", "messages"),
    [(2 * PUT_BYTES, [[1, 2], [3, 4], [5]]), (1, [[1], [2], [3], [4], [5]])],
)
async def test_proposals_are_forwarded_in_messages_of_limited_size(
    subject, monkeypatch, max_bytes, messages
):
    monkeypatch.setattr(forwarding, "MAX_FORWARD_BYTES", max_bytes)
    n1 = subject()
    for id_ in "abcde":
        await n1.submit(put(id_))
    await n1.give("n2", append(1))
    assert forwarded(n1, "n2") == messages
    n1.group.connect("n1", "n2")
    await n1.group.settle()
    assert forwarded(n1, "n2") == messages


async def test_proposal_that_network_refuses_is_sent_before_the_next(subject):
    n1 = subject()
    await n1.give("n2", append(1))
    n1.node.network.refuse_frame()
    await n1.submit(put("a"))
    assert forwarded(n1, "n2") == []
    await n1.submit(put("b"))
    assert forwarded(n1, "n2") == [[1, 2]]


@pytest.mark.parametrize(("code", "kind"), [("unavailable", NotDone), ("store_full", Refused)])
async def test_rejection_counts_only_for_its_term_process_and_number(subject, code, kind):
    n1 = subject()
    await n1.give("n2", append(2))
    told = await n1.submit(put("a"))
    process = n1.engine.process
    for term, its_process, number in (1, process, 1), (2, PROCESS, 1), (2, process, 2):
        await n1.give("n2", ProposalsRejected(term, its_process, (number,), code, "why"))
    assert told.calls == []
    await n1.give("n2", ProposalsRejected(2, process, (1,), code, "why"))
    assert (told.calls, n1.engine.pending_bytes) == ([(0, [kind(code, "why")])], 0)


async def test_submit_is_refused_while_too_many_bytes_are_pending(subject, monkeypatch):
    monkeypatch.setattr(proposals, "MAX_PENDING_BYTES", 2 * PUT_BYTES)
    n1 = subject()
    told = [await n1.submit(put(id_)) for id_ in "abc"]
    assert [codes(each) for each in told] == [[], [], ["unavailable"]]
    await n1.give("n2", append(1))
    assert forwarded(n1, "n2") == [[1, 2]]


# --- giving up ----------------------------------------------------------------------------------


async def sent_and_unsent(n1, value=b""):
    """Return the sinks of a proposal that a former leader has, and of one that waits behind it."""
    await n1.give("n2", append(1))
    sent = await n1.submit(put("a", value=value))
    await n1.give("n3", append(2))
    return sent, await n1.submit(put("b"))


async def test_timeout_reports_unknown_outcome_only_for_sent_proposal(subject):
    n1 = subject()
    n1.engine.disk_allowance_s = 2
    told = await sent_and_unsent(n1)
    await run_round_after(n1, WAIT_S + 1.5)
    assert codes(*told) == []
    await run_round_after(n1, 0.5)
    assert codes(*told) == ["outcome_unknown", "unavailable"]


async def test_proposal_that_has_timed_out_is_never_sent(subject):
    n1 = subject()
    await sent_and_unsent(n1)
    await run_round_after(n1, WAIT_S - 1)
    await n1.submit(put("c"))
    await run_round_after(n1, 1)
    await n1.give("n3", append(2))
    assert forwarded(n1, "n3") == [[3]]


async def test_proposal_that_is_applied_after_its_timeout_gets_no_second_outcome(subject):
    n1 = subject()
    sent, _ = await sent_and_unsent(n1)
    await run_round_after(n1, WAIT_S)
    await n1.give("n3", append(2, rows=proposed(1, (n1.engine.process, 1), put("a")), commit=1))
    assert (codes(sent), list(n1.node.applier.machine.tasks)) == (["outcome_unknown"], ["a"])


async def test_stop_reports_unknown_outcome_only_for_message_that_network_took(
    subject, monkeypatch
):
    monkeypatch.setattr(forwarding, "MAX_FORWARD_BYTES", PUT_BYTES)
    n1 = subject()
    told = [await n1.submit(put(id_)) for id_ in "ab"]
    n1.group.inject("n2", "n1", append(1))
    n1.node.network.refuse_frame(after=1)
    await asyncio.sleep(0)  # one round
    n1.engine.stop("stopping")
    assert (forwarded(n1, "n2"), codes(*told)) == ([[1]], ["outcome_unknown", "unavailable"])


async def test_outage_reports_unknown_outcome_only_for_sent_proposal(subject):
    n1 = subject()
    told = await sent_and_unsent(n1)
    await run_round_after(n1, 0.125)
    assert codes(*told) == []
    n1.engine.set_outage("no majority")
    await run_round_after(n1, 0.125)
    assert codes(*told) == ["outcome_unknown", "unavailable"]


async def test_outage_spares_large_sent_proposal_while_leader_is_alive(subject):
    n1 = subject()
    large, _ = await sent_and_unsent(n1, bytes(LARGE_BYTES))
    n1.engine.set_outage("no majority")
    await run_round_after(n1, 0.125)
    assert codes(large) == []
    n1.group.cut("n1", "n3")
    await run_round_after(n1, 0.125)
    assert codes(large) == ["outcome_unknown"]


async def test_stop_reports_unknown_outcome_only_for_logged_proposal(subject):
    n1 = subject()
    await n1.serve()
    told = [await n1.submit(put(id_)) for id_ in "ab"]
    assert logged(n1) == [1]
    n1.engine.stop("stopping")
    assert codes(*told) == ["outcome_unknown", "unavailable"]


# --- at the leader ------------------------------------------------------------------------------


async def test_leader_logs_only_proposals_for_its_term(subject):
    """The sender takes an entry of a later term as proof that its proposal is not in the log."""
    n1 = subject()
    await n1.follow(1)
    await n1.serve()
    await n1.give("n2", forward(1, 1))
    await n1.give("n2", forward(3, 1))
    assert logged(n1) == []
    await n1.give("n2", forward(2, 1))
    assert logged(n1) == [1]


async def test_follower_ignores_forwarded_proposal(subject):
    n1 = subject()
    await n1.give("n2", append(1))
    await n1.give("n3", forward(1, 1))
    await n1.give("n3", ForwardProposals(1, PROCESS, ((2, b"\xc1"),)))
    assert (logged(n1), n1.sent("n3", ProposalsRejected)) == ([], [])


async def test_leader_logs_each_number_of_each_process_once(subject):
    n1 = subject(learners=1)
    await n1.serve()
    for message in forward(1, 1, 2), forward(1, 1), forward(1, 2, 3), forward(1, 1, process=78):
        await n1.give("n4", message)
        await n1.acknowledge("n2")
    assert logged(n1) == [1, 2, 3, 1]


async def test_reelected_leader_forgets_proposals_of_its_earlier_term(subject):
    """Their sender resends them, so they must be neither logged now nor taken for duplicates then."""
    n1 = subject()
    await n1.lead()
    await n1.give("n2", forward(1, 1))  # stays in the queue, behind the uncommitted no-op
    await n1.give("n3", HigherTerm(2))
    await n1.serve()
    assert logged(n1) == []
    await n1.give("n2", forward(3, 1))
    assert logged(n1) == [1]


async def test_leader_never_logs_proposal_that_it_has_rejected(subject):
    n1 = subject()
    await n1.serve()
    n1.node.disk.append_error = StorageFullError(Path("log"), "no space")
    await n1.give("n2", forward(1, 1, 2))
    detail = "the disk is full: log: no space"
    rejection = ProposalsRejected(1, PROCESS, (1, 2), "store_full", detail)
    assert n1.sent("n2", ProposalsRejected) == [rejection]
    n1.node.disk.append_error = None
    await n1.give("n2", forward(1, 1, 2, 3))
    assert logged(n1) == [3]


async def test_leader_with_full_queue_rejects_only_new_proposals(subject, monkeypatch):
    monkeypatch.setattr(forwarding, "MAX_PENDING_BYTES", PUT_BYTES)
    n1 = subject()
    await n1.lead()
    await n1.give("n2", forward(1, 1))
    await n1.give("n2", forward(1, 1, 2, 3))
    rejections = [(each.numbers, each.code) for each in n1.sent("n2", ProposalsRejected)]
    assert rejections == [((2,), "unavailable"), ((3,), "unavailable")]
    await n1.acknowledge("n2")
    assert logged(n1) == [1]


@pytest.mark.parametrize("data", [b"\xc1", encode_segment([SkipSerials(1)])])
async def test_leader_rejects_invalid_proposal_and_logs_the_next(subject, data):
    n1 = subject()
    await n1.serve()
    await n1.give("n2", ForwardProposals(1, PROCESS, ((1, data), *forward(1, 2).rows)))
    (rejection,) = n1.sent("n2", ProposalsRejected)
    assert (rejection.numbers, rejection.code, logged(n1)) == ((1,), "invalid", [2])

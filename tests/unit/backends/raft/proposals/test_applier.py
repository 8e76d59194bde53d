"""Applying committed entries, and notifying sinks and listeners."""

from unittest import mock

import pytest

from raftq_cluster.backends.poison_entry import PoisonEntryError
from raftq_cluster.backends.raft.log_entries import (
    CONFIG,
    NOOP,
    PROPOSALS,
    Member,
    encode_members,
    format_command,
    proposals_command,
)
from raftq_cluster.backends.raft.proposals.applier import CHAINS_KEPT, Appended, Applier, ApplyError
from raftq_cluster.backends.raft.proposals.proposals import Proposal, forwarded_proposal
from raftq_cluster.codec.entries import encode_entry, encode_segment
from raftq_cluster.core.machine import ApplyResult, Machine
from raftq_cluster.core.operations import (
    Claim,
    Configure,
    Insert,
    Modify,
    Settings,
)
from raftq_cluster.core.outcomes import Claimed, Modified
from raftq_cluster.core.rules import FIRST

MEMBERS = (Member("n1", "", True),)
NOW = 1_700_000_000_000


def put(id_, queue="/q"):
    return Modify(None, "", (Insert(queue, id_),), (), (), ())


def take(queue="/q"):
    return Claim(None, "w", (queue,), 30_000, 1, False)


def entry(*segments, now_ms=NOW, seed=1):
    return encode_entry(now_ms, seed, [encode_segment(ops) for ops in segments])


def command(*segments, **head):
    """An entry of which segment number n was sent by process 7 as its nth."""
    return proposals_command(
        [(7, place) for place in range(len(segments))], entry(*segments, **head)
    )


class RecordingSink:
    def __init__(self):
        self.calls = []

    def __call__(self, index, outcomes):
        self.calls.append((index, list(outcomes)))


def expect(replica, *submissions):
    """Let the replica know that this process sent these, as ``command`` numbers them."""
    sinks = [RecordingSink() for _ in submissions]
    known = {}
    for place, (operations, sink) in enumerate(zip(submissions, sinks, strict=True)):
        known[7, place] = Proposal(operations, encode_segment(operations), sink)
    replica.set_proposal_lookup(lambda origin, _data: known.pop(origin, None))
    return sinks


@pytest.fixture
def replica():
    return Applier(Machine(), 0, MEMBERS)


def test_apply_decodes_entry_of_other_node(replica):
    replica.apply(1, command([put("a")], [put("b")]))
    assert replica.machine.usage()[0] == 2


def test_apply_delivers_outcomes_to_each_sink_with_entry_index(replica):
    first, second = expect(replica, [put("a"), put("b")], [take()])
    replica.apply(1, command([put("a"), put("b")], [take()]))
    ((index, outcomes),) = first.calls
    assert (index, [type(outcome) for outcome in outcomes]) == (1, [Modified, Modified])
    ((index, (outcome,)),) = second.calls
    assert (index, type(outcome)) == (1, Claimed)


def test_apply_gives_same_state_for_cached_and_decoded_operations(replica):
    other = Applier(Machine(), 0, MEMBERS)
    submissions = [[put(str(i)) for i in range(20)], [take()] * 5]
    expect(replica, *submissions)  # the other one has to decode
    for one in (replica, other):
        one.apply(1, command(*submissions))
    assert replica.machine.digest() == other.machine.digest()


@pytest.mark.parametrize("replacement", [command([put("b")]), bytes([NOOP])])
def test_apply_uses_entry_that_replaced_leaders_own(replica, replacement):
    own = Proposal([put("a")], encode_segment([put("a")]), RecordingSink())
    replica.note_appended(1, Appended(command([put("a")]), NOW, 1, [own]))
    replica.apply(1, replacement)
    assert "a" not in replica.machine.tasks
    assert not replica._appended


def test_apply_gives_same_state_and_hash_for_entry_that_this_node_built(replica):
    other = Applier(Machine(), 0, MEMBERS)
    operations = [*[put(f"{number}") for number in range(20)], take()]
    own = Proposal(operations, encode_segment(operations), RecordingSink())
    built = command(operations, seed=5)
    replica.note_appended(1, Appended(built, NOW, 5, [own]))
    for one in (replica, other):
        one.apply(1, built)
    assert replica.machine.digest() == other.machine.digest()
    assert replica.chain_at(1) == other.chain_at(1)


@pytest.mark.parametrize(
    "commands",
    [
        [command([take()], seed=seed) for seed in (1, 2)],
        [bytes((CONFIG,)) + encode_members((Member(id_, "", True),)) for id_ in "ab"],
        [format_command(number) for number in (FIRST, FIRST + 1)],
    ],
)
def test_chain_at_differs_after_different_entries(commands):
    replicas = [Applier(Machine(), 0, MEMBERS) for _ in commands]
    for replica, its_command in zip(replicas, commands, strict=True):
        replica.apply(1, its_command)
    assert len({replica.chain_at(1) for replica in replicas} - {None}) == 2


def test_chain_at_knows_only_recent_applied_entries(replica):
    hashes = [replica.machine.applied_hash]
    for index in range(1, CHAINS_KEPT + 1):
        replica.apply(index, format_command(FIRST))
        hashes.append(replica.machine.applied_hash)
    known = [replica.chain_at(index) for index in range(CHAINS_KEPT + 2)]
    assert known == [None, *hashes[1:], None]


def test_chain_at_knows_no_entry_before_snapshot(replica):
    replica.apply(1, command([put("a")]))
    other = Machine()
    other.apply(9, NOW, 1, [[put("b")]])
    replica.replace(other, 9, MEMBERS)
    for one in (replica, Applier(other, 9, MEMBERS)):
        assert [one.chain_at(index) for index in (1, 8, 9)] == [None, None, other.applied_hash]


def test_apply_never_lowers_log_format(replica):
    replica.machine.rules = FIRST
    replica.apply(1, format_command(FIRST + 1))
    replica.apply(2, format_command(FIRST))
    assert replica.machine.rules == FIRST + 1


def test_apply_rejects_repeated_entry(replica):
    replica.apply(1, command([put("a")]))
    with pytest.raises(ApplyError, match="entry 1 follows entry 1"):
        replica.apply(1, command([put("a")]))


def test_apply_rejects_gap_in_log(replica):
    with pytest.raises(ApplyError, match="entry 2 follows entry 0"):
        replica.apply(2, command([put("a")]))


def test_apply_tolerates_raising_sink(replica, caplog):
    def bad(_index, _outcomes):
        raise RuntimeError("closed loop")

    good = RecordingSink()
    known = {(7, 0): Proposal([put("a")], b"", bad), (7, 1): Proposal([put("b")], b"", good)}
    replica.set_proposal_lookup(lambda origin, _data: known.pop(origin, None))
    replica.apply(1, command([put("a")], [put("b")]))
    replica.apply(2, command([put("c")]))
    assert len(good.calls) == 1
    assert replica.machine.usage()[0] == 3
    assert "a sink raised" in caplog.text


def test_apply_uses_decoded_forwarded_proposal_without_sink(replica):
    segment = forwarded_proposal("n2", (7, 0), [put("a")], b"not read again")
    replica.set_proposal_lookup(lambda origin, _data: {(7, 0): segment}.get(origin))
    replica.apply(1, command([put("a")]))
    assert replica.machine.usage()[0] == 1


def test_replace_swaps_state_and_announces_its_ready_tasks(replica):
    other = Machine()
    other.apply(9, NOW, 1, [[put("a"), put("b", "/r")]])
    heard = []
    replica.on_ready(lambda ready: heard.append(dict(ready)))
    members = (*MEMBERS, Member("n2", "h:1", True))
    replica.replace(other, 9, members)
    replica.apply(10, command([put("c")]))
    assert (replica.index, replica.members) == (10, members)
    assert heard == [{"/q": 1, "/r": 1}, {"/q": 1}]


class Events:
    """Records its events, and then fails."""

    def __init__(self):
        self.heard = []

    def restart(self, index, now_ms):
        self.heard.append((index, now_ms))

    def applied(self, index, now_ms, events):
        self.heard.append((index, now_ms, [event.id for event in events]))
        raise ValueError


def test_on_events_reports_events_from_announced_state(replica):
    listener = Events()
    replica.on_events(listener)
    (sink,) = expect(replica, [put("a")])
    replica.apply(1, command([put("a")]))
    other = Machine()
    other.apply(9, NOW, 1, [[put("a")]])
    replica.replace(other, 9, MEMBERS)
    replica.apply(10, command([put("c")]))
    assert listener.heard == [(0, 0), (1, NOW, ["a"]), (9, NOW), (10, NOW, ["c"])]
    assert len(sink.calls) == 1


@pytest.mark.parametrize(
    ("fields", "calls"),
    [
        ({}, []),
        ({"wants_digest": True}, [mock.call.digest(1)]),
        ({"logged": ["a"]}, [mock.call.logged(0, ["a"])]),
        ({"forgotten": ["key"]}, [mock.call.forgotten(["key"])]),
        (
            {"events": ["event"], "header_changes": ["change"], "history": ["past"]},
            [
                mock.call.applied(1, 0, ["event"]),
                mock.call.headers_changed(0, ["change"]),
                mock.call.record_history(1, 0, ["past"]),
            ],
        ),
    ],
)
def test_apply_tells_listeners_what_the_entry_has_produced(fields, calls):
    machine, listener = mock.Mock(now_ms=0, rules=FIRST), mock.Mock()
    machine.apply_without_hash.return_value = ApplyResult([[]], {}, **fields)
    replica = Applier(machine, 0, MEMBERS)
    replica.on_events(listener)
    replica.on_digest(listener.digest)
    replica.apply(1, command([put("a")]))
    assert listener.mock_calls == [mock.call.restart(0, 0), *calls]


def test_replace_announces_no_tasks_of_paused_queue(replica):
    other = Machine()
    pause = Configure(None, "", "/r", Settings(paused=True))
    other.apply(9, NOW, 1, [[put("a"), put("b", "/r"), pause]])
    heard = []
    replica.on_ready(lambda ready: heard.append(dict(ready)))
    replica.replace(other, 9, MEMBERS)
    assert heard == [{"/q": 1, "/r": 0}]


def test_apply_raises_on_broken_invariant_with_unknown_outcome(replica):
    (sink,) = expect(replica, [put("a")])
    replica.machine.index = 5  # as if the state were not the log's
    with pytest.raises(PoisonEntryError, match="entry 1 cannot be applied"):
        replica.apply(1, command([put("a")]))
    ((index, (outcome,)),) = sink.calls
    assert (index, outcome.code) == (1, "outcome_unknown")
    assert replica.poison is not None


def test_apply_marks_state_as_poisoned_if_hashing_raises(replica, monkeypatch):
    monkeypatch.setattr(Machine, "extend_applied_hash", lambda *_: 1 / 0)
    assert replica.poison is None
    with pytest.raises(PoisonEntryError, match="entry 1 cannot be applied") as raised:
        replica.apply(1, command([put("a")]))
    assert replica.poison is raised.value


@pytest.mark.parametrize(
    "poison",
    [
        b"\0",
        b"\0\xc1",
        b"\0" + b"\x94\x63\x00\x00\x90",
        b"\x07?",
        bytes((CONFIG,)) + b"?",
        bytes((PROPOSALS,)) + b"?",
        proposals_command([], entry([put("a")])),
    ],
)
def test_apply_raises_on_unreadable_command(replica, poison):
    with pytest.raises(ApplyError, match="entry 1"):
        replica.apply(1, poison)


def test_apply_updates_members_on_config_entry(replica):
    members = (*MEMBERS, Member("n2", "h:1", True))
    replica.apply(1, bytes((CONFIG,)) + encode_members(members))
    assert replica.members == members


def test_on_ready_reports_newly_claimable_tasks(replica):
    heard = []
    replica.on_ready(heard.append)
    replica.apply(1, command([put("a"), put("b"), put("c", "/r")]))
    replica.apply(2, command([take()]))
    assert heard == [{"/q": 2, "/r": 1}, {}]


def test_apply_tolerates_raising_listener(replica, caplog):
    replica.on_ready(lambda _ready: 1 / 0)
    replica.apply(1, command([put("a")]))
    replica.apply(2, command([put("b")]))
    assert replica.machine.usage()[0] == 2
    assert "the listener" in caplog.text

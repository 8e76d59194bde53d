"""A node that hears of its claim late does not return a task that another worker may have by then."""

from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from raftq_cluster.backends.raft.proposals.claim_sharing import ClaimSharing
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Claimed, Outcome
from tests.simulation.simulation import simulation_environment
from tests.simulation.steady_run import Run
from tests.support.state_machine.task_table import claim, modify

LEASE_MS = 2_000


@pytest.fixture(autouse=True)
def _virtual_cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    # Disable rolling upgrades, because they restart nodes in the middle of a test.
    monkeypatch.setattr("tests.simulation.cluster.UPGRADE_SHARE", 0.0)
    with simulation_environment():
        yield


class FollowerClaim(Run):
    """A cluster in which a worker claims at a follower."""

    def __init__(self) -> None:
        super().__init__(1)
        self.form().wait(1.0)
        self.node = self.follower()
        self.outcomes = list[Outcome]()

    def _note(self, _index: int, outcomes: Sequence[Outcome]) -> None:
        self.outcomes += outcomes

    def claim(self, wait_ms: int = 0, key: str = "") -> None:
        request, service = claim("/q", lease_ms=LEASE_MS, key=key), self.node.service

        def begin() -> None:
            if wait_ms:
                service.claim(request, wait_ms, self._note)
            else:
                service.submit([request], self._note)

        self.node.process.deliver(begin)
        self.wait(0.3)

    def at_leader(self, operation: op.Operation) -> Any:
        _, (outcome,) = self.result(self.leader(), lambda: self.leader().service.run([operation]))
        return outcome

    def insert(self) -> None:
        self.at_leader(modify(inserts=[op.Insert("/q", "task")]))

    def hold_messages_from_leader(self) -> None:
        self.cluster.fabric.path(self.leader().name, self.node.name).is_held = True

    def pause_beyond_the_lease(self) -> None:
        """Pause the follower, so that it hears of its claim only when another worker has the task."""
        self.node.process.pause()
        self.wait(LEASE_MS / 1_000 + 0.2)
        assert self.at_leader(claim("/q", claimant="other")).tasks[0].claims == 2
        self.cluster.fabric.release(self.leader().name, self.node.name)
        self.wait(0.1)
        self.node.process.resume()
        self.wait(1.0)

    def returned_ids(self) -> list[str]:
        (outcome,) = self.outcomes
        return [row.id for row in outcome.tasks] if isinstance(outcome, Claimed) else []


def test_forwarded_claim_returns_no_task_whose_lease_has_ended() -> None:
    run = FollowerClaim()
    run.insert()
    run.hold_messages_from_leader()
    run.claim()
    run.pause_beyond_the_lease()
    assert run.returned_ids() == []


def test_replayed_claim_returns_no_task_whose_lease_has_ended() -> None:
    run = FollowerClaim()
    run.insert()
    run.at_leader(claim("/q", lease_ms=LEASE_MS, key="k"))
    run.hold_messages_from_leader()
    run.claim(key="k")
    run.pause_beyond_the_lease()
    assert run.returned_ids() == []


@pytest.mark.parametrize("key", ["", "k"])
def test_handoff_returns_no_task_whose_lease_has_ended(key: str) -> None:
    run = FollowerClaim()
    run.claim(60_000, key)
    run.hold_messages_from_leader()
    run.insert()
    run.pause_beyond_the_lease()
    assert run.returned_ids() == []


def test_handoff_is_returned_at_once_if_the_last_claim_is_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    run = FollowerClaim()
    run.claim(1_000)
    # The network loses the end of the wait, and the last claim.
    monkeypatch.setattr(ClaimSharing, "_update_claim", lambda *_arguments: None)
    with monkeypatch.context() as patch:
        patch.setattr(run.node.backend, "submit", lambda _operations, _sink: None)
        run.wait(0.8)
    run.insert()
    run.wait(0.1)
    assert run.returned_ids() == ["task"]

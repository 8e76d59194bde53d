"""Waiting claims of clients with a token. A wait ends when its token loses the right to claim."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from raftq_cluster.backends.api import Sink
from raftq_cluster.core.operations import Claim
from raftq_cluster.core.outcomes import Outcome, Refused
from raftq_cluster.service.facade import Service


class _Wait(NamedTuple):
    digest: str  # the hash of the token
    claim: Claim
    sink: Sink
    cancel: Callable[[], None]


class AuthorizedWaits:
    """Tracks the waiting claims of all tokens, so that their rights can be checked again when the tokens change."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._waits: dict[int, _Wait] = {}
        self._last_number = 0  # the number of the newest wait

    def __len__(self) -> int:
        return len(self._waits)

    def begin(
        self, owner: str, digest: str, claim: Claim, wait_ms: int, sink: Sink
    ) -> Callable[[], None]:
        """Start :meth:`Service.claim` for the token named ``owner``, whose hash is ``digest``. Return how to cancel."""
        self._last_number += 1
        number = self._last_number
        is_answered = False  # ``Service.claim`` can call the sink before it returns

        def on_outcomes(index: int, outcomes: Sequence[Outcome]) -> None:
            nonlocal is_answered
            is_answered = True
            self._waits.pop(number, None)
            sink(index, outcomes)

        cancel = self._service.claim(claim, wait_ms, on_outcomes, owner)
        if not is_answered:
            self._waits[number] = _Wait(digest, claim, sink, cancel)

        def cancel_and_forget() -> None:
            self._waits.pop(number, None)
            cancel()

        return cancel_and_forget

    def recheck(self, refusal_for: Callable[[str, Claim], Refused | None]) -> None:
        """Call ``refusal_for(digest, claim)`` for each waiting claim. If it returns a refusal, end the wait with that."""
        index = self._service.status().index
        for number, (digest, claim, sink, cancel) in list(self._waits.items()):
            refused = refusal_for(digest, claim)
            # The sink of an earlier wait in this loop may have ended this one.
            if refused is not None and self._waits.pop(number, None) is not None:
                cancel()
                sink(index, [refused])

"""Transfer leadership: wait until the chosen voter has the whole log, then tell it to campaign at once.

The leader appends nothing during a transfer. Source: Raft thesis 3.10.
"""

from collections.abc import Callable
from math import inf
from typing import Final

from raftq_cluster.backends.raft.consensus.config_log import ConfigLog
from raftq_cluster.backends.raft.consensus.consensus import Consensus
from raftq_cluster.backends.raft.consensus.environment import always_eligible
from raftq_cluster.backends.raft.messages import Message, TimeoutNow

# A leadership transfer is aborted if it takes longer than this. ``advance`` adds ``allowance_s`` for slow disks.
TRANSFER_S: Final = 1.0
# An automatic transfer only picks a voter that lags by at most this many entries (a fraction of a second on a busy
# leader). A transfer to a voter that is further behind would probably time out, and writes are blocked during each
# attempt.
MAX_TRANSFEREE_LAG: Final = 256


class LeaderTransfer:
    """Runs one leadership transfer at a time.

    The callback ``send`` takes ``(peer, message)`` and returns false if the message cannot be sent. The callback
    ``wake`` asks the Raft engine to run soon. The engine then calls ``advance``.
    """

    def __init__(
        self,
        consensus: Consensus,
        log: ConfigLog,
        send: Callable[[str, Message], bool],
        wake: Callable[[], None],
        monotonic: Callable[[], float],
    ) -> None:
        self._consensus = consensus
        self._log = log
        self._send = send
        self._wake = wake
        self._monotonic = monotonic
        self._began_s = 0.0
        self._is_timeout_now_sent = False
        self.transferee = ""  # the next leader; "" if no transfer is in progress

    def begin_to_best(
        self, is_eligible: Callable[[str], bool] = always_eligible, max_lag: float = inf
    ) -> str:
        """Begin a leadership transfer to the voter that ``Consensus.best_transferee`` chooses.

        Only voters that lag by at most ``max_lag`` entries are considered. Return the id of the chosen voter. Return ""
        if no transfer was begun, for example because ``is_eligible`` rejects that voter.
        """
        if self.transferee or not self._consensus.is_leader:
            return ""
        transferee = self._consensus.best_transferee(max_lag)
        if transferee and is_eligible(transferee):
            self.begin(transferee)
        return self.transferee

    def begin(self, transferee: str) -> None:
        """Begin a transfer to this voter."""
        self.transferee = transferee
        self._began_s = self._monotonic()
        self._is_timeout_now_sent = False
        self._wake()

    def advance(self, allowance_s: int) -> None:
        """Send ``TimeoutNow`` once the transferee has the whole log. End the transfer on success or timeout."""
        if not self.transferee:
            return
        consensus = self._consensus
        deadline_s = self._began_s + TRANSFER_S + allowance_s
        if not consensus.is_leader or self._monotonic() > deadline_s:
            self.transferee = ""
            return
        # Require only that the transferee has the whole log, not that this node has synced it. A stalled disk on this
        # node may be the very reason for the transfer.
        is_ready = consensus.match_index(self.transferee) == self._log.memory.last_index
        if is_ready and not self._is_timeout_now_sent:
            self._is_timeout_now_sent = self._send(self.transferee, TimeoutNow(consensus.term))

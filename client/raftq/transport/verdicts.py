"""Choose the error that the caller gets when all attempts of a call have failed: the *verdict*. Pure.

If an attempt may have changed something, the verdict is OutcomeUnknown, because the caller must not take the call for
not done. Otherwise it is the most informative error. For example, if one node answers "no leader" and the next one
refuses the connection, the caller gets "no leader".
"""

from raftq.errors import (
    ConnectionLost,
    OutcomeUnknown,
    ProtocolError,
    RaftqError,
    Unavailable,
    Untrusted,
)
from raftq.transport.cluster_ids import Node, OtherCluster
from raftq.wire.documents import Document
from raftq.wire.membership import ClusterChange


class FailedAttempts:
    """The failed attempts of one call, summarized to choose the error that the caller gets."""

    def __init__(self, document: Document, began_at: float) -> None:
        self.key = getattr(document, "idempotency_key", "")
        self.changes_state = bool(self.key) or isinstance(document, ClusterChange)
        self.began_at = began_at

        # For the decision whether to retry.
        self.tries = 0
        self.node_refusals = 0  # errors that may concern only one node (is_node_specific)

        # How far the request has got.
        self.was_never_sent = True  # whether all attempts failed before the request was sent
        self.maybe_done = False  # whether any attempt may have been done
        # The first node that got the call. Retries must stay within its cluster.
        self.first_node: Node | None = None

        # Earlier errors. Each replaces one kind of final error that would tell the caller little.
        self.last_error: RaftqError | None = None  # replaces OtherCluster
        self.last_error_after_send: RaftqError | None = None  # replaces a failure to connect
        self.timeout_cause: RaftqError | None = None  # replaces a timeout
        self.other_cluster_note = ""  # why the call was not sent to another cluster, or ""

    def add_earlier_call(self, node: Node) -> None:
        """Record that an earlier call with the same idempotency key was sent to ``node``, with an unknown outcome."""
        self.first_node = node
        self.maybe_done = True
        self.last_error = ConnectionLost(f"{node.address} gave no answer", maybe_done=True)

    def add(self, error: RaftqError, node: Node | None = None) -> None:
        """Record a failed attempt at ``node``."""
        self.tries += 1
        if isinstance(error, OtherCluster):
            self.other_cluster_note = error.detail
            return
        self.last_error = error
        if is_node_specific(error):
            self.node_refusals += 1
        was_sent = not _is_not_sent(error)
        # A failure to connect says less than the error of an earlier attempt that reached a node.
        is_informative = was_sent or self.was_never_sent
        if is_informative and not _is_timeout(error):
            self.timeout_cause = error
        if was_sent:
            self.was_never_sent = False
            self.last_error_after_send = error
            self.first_node = self.first_node or node
        self.maybe_done |= isinstance(error, OutcomeUnknown) or (
            isinstance(error, ConnectionLost | ProtocolError) and error.maybe_done
        )

    def verdict(self, error: RaftqError) -> RaftqError:
        """Return the error to raise, given that the last attempt failed with ``error``.

        If a node of another cluster was skipped, a retryable error becomes an Unavailable or OutcomeUnknown that says
        so, because that may be the cause.
        """
        if not self.other_cluster_note:
            return self._verdict_of_cluster(error)
        if isinstance(error, OtherCluster) and self.last_error is not None:
            error = self.last_error
        verdict = self._verdict_of_cluster(error)
        if not verdict.retryable:
            return verdict
        detail = f"{verdict.detail}. {self.other_cluster_note}"
        if isinstance(verdict, OutcomeUnknown):
            return OutcomeUnknown(detail, idempotency_key=self.key)
        return Unavailable(detail)

    def _verdict_of_cluster(self, error: RaftqError) -> RaftqError:
        """Return the error to raise, ignoring nodes that were skipped because they belong to another cluster.

        The first case that applies decides:

        1. An attempt may have changed the state, and ``error`` does not rule that out: OutcomeUnknown.
        2. ``error`` is OutcomeUnknown, but the call changes nothing: Unavailable.
        3. The last attempt was not sent, but an earlier one reached a node: the error of that attempt.
        4. Otherwise ``error``. If it is only a timeout, a more informative earlier error replaces it.
        """
        cause = self._explain_timeout(error) if _is_timeout(error) else error
        # A missing member proves nothing, because an earlier attempt may have removed or replaced it.
        proves_not_done = error.decisive and error.code != "member_not_found"
        if self.changes_state and self.maybe_done and not proves_not_done:
            unknown = OutcomeUnknown(
                f"it is not known whether the call was done: {cause.detail}",
                idempotency_key=self.key,
            )
            unknown.index = error.index
            unknown.__cause__ = error
            return unknown
        if isinstance(error, OutcomeUnknown) and not self.changes_state:
            return Unavailable(error.detail)
        if _is_not_sent(error) and self.last_error_after_send is not None:
            return self.last_error_after_send  # more informative than a failure to connect
        return cause

    def _explain_timeout(self, timeout: RaftqError) -> RaftqError:
        """Return an earlier error that says more than ``timeout``, or else ``timeout`` itself."""
        if self.timeout_cause is None:
            return timeout
        # A failure to connect to one node does not explain why a node that was reached later is silent.
        if _is_not_sent(self.timeout_cause) and not self.was_never_sent:
            return timeout
        return self.timeout_cause


def _is_timeout(error: RaftqError) -> bool:
    """Return whether the error is a timeout, which says nothing about the cause."""
    return isinstance(error.__cause__, TimeoutError)


def _is_not_sent(error: RaftqError) -> bool:
    return isinstance(error, ConnectionLost) and not error.maybe_done


def is_node_specific(error: RaftqError) -> bool:
    """Return whether the error may concern only one node: a wrong port, its certificate, or its tokens file."""
    return isinstance(error, ProtocolError | Untrusted) or error.code == "unauthenticated"

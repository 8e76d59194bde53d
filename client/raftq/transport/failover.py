"""Retry a call at the nodes in turn, until one of them answers or the deadline has passed.

Every attempt sends the same bytes, and so the same idempotency key. When a call finally fails, its *verdict* is the
error that the caller gets: OutcomeUnknown if an attempt may have changed something, otherwise the most informative
error of all attempts. ``client/raftq/DESIGN.md`` has the rules.
"""

import asyncio
import math
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, TypeVar

from raftq.backoff import Backoff
from raftq.errors import (
    ConnectionLost,
    MisuseError,
    OutcomeUnknown,
    ProtocolError,
    RaftqError,
    TooBusy,
    TooLarge,
    Unavailable,
    Untrusted,
)
from raftq.event_loop import enter_loop, monotonic
from raftq.transport.api import WAITS_FOR_ROOM, CallResult, Channel
from raftq.transport.cluster_ids import ClusterIds, Node, OtherCluster
from raftq.wire.documents import Document
from raftq.wire.formats import MalformedError, decode, encode
from raftq.wire.membership import ClusterChange

R = TypeVar("R")

BODY_BYTES_MAX: Final = 4 * 2**20  # a node's default limit for one request

# How many calls of unknown outcome are remembered, in case they are repeated.
UNKNOWN_MAX: Final = 1_000
KEY_LIFETIME_S: Final = 300.0  # how long a cluster remembers an idempotency key

# The pause after each round in which all nodes failed. It starts short, because an election takes only about a second.
ROUND_BACKOFF: Final = Backoff(0.05, 2.0)


@dataclass(frozen=True, kw_only=True, slots=True)
class Timeouts:
    """The timeouts and pauses of retries."""

    # The timeout of one attempt, in addition to the time that the call waits for a task.
    try_s: float = 10.0
    # A call gives up early, after this time, if it could not be sent to any node.
    unreachable_s: float = math.inf
    backoff: Backoff = ROUND_BACKOFF


class Failover:
    """A :class:`~raftq.transport.api.Transport` with one channel for each node of a cluster."""

    def __init__(
        self,
        channels: Sequence[Channel],
        *,
        timeouts: Timeouts | None = None,
        body_bytes_max: int = BODY_BYTES_MAX,
    ) -> None:
        self._channels = list(channels)
        # Keeps the retries of a call within one cluster, because another cluster does not know its idempotency key.
        self._clusters = ClusterIds(self._channels) if len(self._channels) > 1 else None
        # Calls of unknown outcome: idempotency key -> the first node that got the call, and when the key expires.
        self._unknown_calls: OrderedDict[str, tuple[Node, float]] = OrderedDict()
        self._current = 0  # the position in ``_channels`` of the node that gets the next attempt
        self._timeouts = timeouts or Timeouts()
        self._body_bytes_max = body_bytes_max
        self._is_closed = False

    async def call(
        self,
        verb: str,
        document: Document,
        reply_type: type[R],
        *,
        timeout_s: float,
        wait_s: float = 0.0,
    ) -> CallResult[R]:
        """Send a request with retries; see :class:`~raftq.transport.api.Transport`."""
        body = self._encode_body(document)
        began_at = monotonic()
        deadline = began_at + timeout_s + wait_s
        # None until an attempt has failed, in this call or in an earlier call with the same idempotency key.
        history = self._history_of_repeat(document, began_at) if self._unknown_calls else None
        try_s = self._timeouts.try_s + wait_s
        while True:
            position = self._current
            try:
                if self._clusters is not None and (
                    history is not None or self._needs_cluster_id(position)
                ):
                    first_node = None if history is None else history.first_node
                    await self._clusters.check(position, first_node, deadline - monotonic())
                log_index, answer = await self._channel(position).send(
                    verb, body, min(try_s, deadline - monotonic())
                )
                reply = _decode_reply(answer, reply_type)
            except RaftqError as error:
                failure = error
            else:
                # The text protocol has the log index in the reply document, not in a header.
                log_index = log_index or getattr(reply, "index", 0) or 0
                return CallResult(log_index, reply, is_first_try=history is None)
            if history is None:
                history = _History(document, began_at)
            history.add(failure, self._clusters.last_known(position) if self._clusters else None)
            if not self._is_worth_retrying(failure, history):
                raise self._verdict(history, failure)
            try:
                await enter_loop()  # a first attempt may run without an event loop; a retry cannot
            except MisuseError:  # the client was closed during the call
                raise self._verdict(history, failure) from None
            if self._current == position:  # unless another call has already switched nodes
                self._current = (position + 1) % len(self._channels)
            await self._pause(failure, history, deadline)

    async def close(self) -> None:
        """Close all channels."""
        self._is_closed = True
        for channel in self._channels:
            await channel.close()
        if self._clusters is not None:
            await self._clusters.close()

    def _history_of_repeat(self, document: Document, began_at: float) -> "_History | None":
        """Return a history for the call if it repeats an earlier call of unknown outcome, otherwise None."""
        key = getattr(document, "idempotency_key", "")
        first_node, remembered_until = self._unknown_calls.get(key, (None, 0.0))
        if first_node is None or remembered_until <= began_at:
            return None
        history = _History(document, began_at)
        history.first_node = first_node
        history.maybe_done = True
        history.last_error = ConnectionLost(f"{first_node.address} gave no answer", maybe_done=True)
        return history

    def _verdict(self, history: "_History", error: RaftqError) -> RaftqError:
        """Return the error to raise. If the outcome is unknown, remember which cluster may have done the call."""
        verdict = history.verdict(error)
        first_node = None if history.was_never_sent else history.first_node
        if isinstance(verdict, OutcomeUnknown) and history.key and first_node is not None:
            self._unknown_calls[history.key] = first_node, monotonic() + KEY_LIFETIME_S
            if len(self._unknown_calls) > UNKNOWN_MAX:
                self._unknown_calls.popitem(last=False)
        return verdict

    def _needs_cluster_id(self, position: int) -> bool:
        return self._channels[position].cluster_id is None

    def _channel(self, position: int) -> Channel:
        if self._is_closed:
            raise MisuseError("the client is closed")
        return self._channels[position]

    def _encode_body(self, document: Document) -> bytes:
        body = encode(document, "json")
        if len(body) > self._body_bytes_max:
            limit = self._body_bytes_max
            error = TooLarge(
                f"the request has {len(body)} bytes; the limit body_bytes_max is {limit}"
            )
            error.limit, error.limit_name = limit, "body_bytes_max"
            raise error
        return body

    def _is_worth_retrying(self, error: RaftqError, history: "_History") -> bool:
        """Return whether another attempt, at this or another node, could succeed."""
        if _is_node_specific(error):  # another node may accept the call, so try each one once
            # Allow one extra attempt for a refused token, because it is read again and may have been renewed.
            extra_tries = 1 if error.code == "unauthenticated" else 0
            return history.node_refusals < len(self._channels) + extra_tries
        return error.retryable and (error.code != "store_full" or WAITS_FOR_ROOM.get())

    async def _pause(self, error: RaftqError, history: "_History", deadline: float) -> None:
        """Pause before the next attempt if a round is complete, or give up.

        Raises:
            RaftqError: the deadline has passed, or would pass during the pause.
        """
        pause_s = 0.0
        if history.tries % len(self._channels) == 0:
            pause_s = self._timeouts.backoff.pause_s(history.tries // len(self._channels) - 1)
            if isinstance(error, TooBusy):
                pause_s = max(pause_s, (error.retry_after_ms or 0) / 1_000)
        if history.was_never_sent and history.tries >= len(self._channels):
            deadline = min(deadline, history.began_at + self._timeouts.unreachable_s)
        if monotonic() + pause_s >= deadline:
            raise self._verdict(history, error)
        if pause_s:
            await asyncio.sleep(pause_s)


class _History:
    """The failed attempts of one call, summarized to choose the error that the caller gets."""

    __slots__ = (
        "began_at",
        "best_error",
        "changes_state",
        "first_node",
        "key",
        "last_error",
        "last_node_error",
        "maybe_done",
        "node_refusals",
        "skip_reason",
        "tries",
        "was_never_sent",
    )

    def __init__(self, document: Document, began_at: float) -> None:
        self.key = getattr(document, "idempotency_key", "")
        self.changes_state = bool(self.key) or isinstance(document, ClusterChange)
        self.began_at = began_at
        self.tries = 0
        self.node_refusals = 0  # errors that may concern only one node (_is_node_specific)
        self.maybe_done = False  # whether any attempt may have been done
        self.was_never_sent = True  # whether all attempts failed before the request was sent
        # The first node that got the call. Retries must stay within its cluster.
        self.first_node: Node | None = None
        self.last_error: RaftqError | None = None  # the last error other than OtherCluster
        self.skip_reason = ""  # why the call was not sent to another cluster, or ""
        self.last_node_error: RaftqError | None = None  # from a node that could be reached
        self.best_error: RaftqError | None = None  # the most informative error, ignoring timeouts

    def add(self, error: RaftqError, node: Node | None = None) -> None:
        """Record a failed attempt at ``node``."""
        self.tries += 1
        if isinstance(error, OtherCluster):
            self.skip_reason = error.detail
            return
        self.last_error = error
        if _is_node_specific(error):
            self.node_refusals += 1
        was_sent = not _is_not_sent(error)
        # A failure to connect does not replace the error of a node that was reached.
        if not _is_timeout(error) and (self.was_never_sent or was_sent):
            self.best_error = error
        if was_sent:
            self.was_never_sent = False
            self.last_node_error = error
            self.first_node = self.first_node or node
        self.maybe_done |= isinstance(error, OutcomeUnknown) or (
            isinstance(error, ConnectionLost | ProtocolError) and error.maybe_done
        )

    def verdict(self, error: RaftqError) -> RaftqError:
        """Return the error to raise, given that the last attempt failed with ``error``.

        If a node of another cluster was skipped, a retryable error also says so, because that may be the cause.
        """
        if not self.skip_reason:
            return self._verdict_of_cluster(error)
        if isinstance(error, OtherCluster) and self.last_error is not None:
            error = self.last_error
        verdict = self._verdict_of_cluster(error)
        if not verdict.retryable:
            return verdict
        detail = f"{verdict.detail}. {self.skip_reason}"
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
        # A member can be missing because an earlier attempt has removed or replaced it.
        is_refused = error.decisive and error.code != "member_not_found"
        if self.changes_state and self.maybe_done and not is_refused:
            unknown = OutcomeUnknown(
                f"it is not known whether the call was done: {cause.detail}",
                idempotency_key=self.key,
            )
            unknown.index = error.index
            unknown.__cause__ = error
            return unknown
        if isinstance(error, OutcomeUnknown) and not self.changes_state:
            return Unavailable(error.detail)
        if _is_not_sent(error) and self.last_node_error is not None:
            return self.last_node_error  # more informative than a failure to connect
        return cause

    def _explain_timeout(self, timeout: RaftqError) -> RaftqError:
        """Return an earlier error that says more than ``timeout``, or else ``timeout`` itself."""
        if self.best_error is None:
            return timeout
        # A failure to connect to one node does not explain why another node is silent.
        if _is_not_sent(self.best_error) and not self.was_never_sent:
            return timeout
        return self.best_error


def _is_timeout(error: RaftqError) -> bool:
    """Return whether the error is a timeout, which says nothing about the cause."""
    return isinstance(error.__cause__, TimeoutError)


def _is_not_sent(error: RaftqError) -> bool:
    return isinstance(error, ConnectionLost) and not error.maybe_done


def _is_node_specific(error: RaftqError) -> bool:
    """Return whether the error may concern only one node: a wrong port, its certificate, or its tokens file."""
    return isinstance(error, ProtocolError | Untrusted) or error.code == "unauthenticated"


def _decode_reply(answer: bytes, reply_type: type[R]) -> R:
    try:
        return decode(answer, reply_type, "json")
    except MalformedError as error:
        unreadable = ProtocolError(f"the answer cannot be read: {error}", maybe_done=True)
        raise unreadable from error

"""Track one client's deadlines: to send a token, to complete a large request, to read its replies, and to close.

Updating the deadlines on every request and reply would be slow. Instead, the server periodically reports the sizes of
the connection's buffers. Except for the token deadline, a deadline is extended if the client has made progress since
the last report: more of a request has arrived, or fewer replies are unread. This module does no I/O.
"""

from raftq_cluster.servers.text.limits import COUNTED_BYTES, Timeouts
from raftq_cluster.service.refusals import Refusal


class ClientDeadlines:
    """The deadlines of one connection. All times are those of the event loop.

    Args:
        timeouts: how long the client has for each step.
    """

    def __init__(self, timeouts: Timeouts) -> None:
        self._timeouts = timeouts
        # By this time, the client must have sent a token.
        self._token_deadline_s = 0.0
        # By this time, the client must have sent more of an incomplete large request.
        self._request_deadline_s = 0.0
        # By this time, the client must have read more of its replies.
        self._read_deadline_s = 0.0
        # By this time, a client that has read its final reply must have closed the connection.
        self._close_deadline_s = 0.0

        # The sizes of the incomplete request and of the unread replies at the last periodic check.
        self._incomplete_bytes = 0
        self._unread_bytes = 0

    def expect_token(self, now_s: float) -> None:
        """Start the authentication timeout."""
        self._token_deadline_s = now_s + self._timeouts.token_s

    def expect_close(self, now_s: float) -> None:
        """Start the timeout after the final reply.

        The client must close the connection or read more within ``linger_s``.
        """
        self._read_deadline_s = self._close_deadline_s = now_s + self._timeouts.linger_s

    def record_incomplete(self, now_s: float, incomplete_bytes: int, *, is_reading: bool) -> None:
        """Record how much of an incomplete request has arrived. Extend its deadline unless the client has stalled."""
        # Only large requests can time out, because only they count against the node's memory quota.
        is_large = incomplete_bytes >= COUNTED_BYTES
        # The client can stall only if the node is reading. If the node has paused, the delay is the node's fault.
        has_stalled = is_large and is_reading and incomplete_bytes == self._incomplete_bytes
        if not has_stalled:
            self._request_deadline_s = now_s + self._timeouts.unsent_s
        self._incomplete_bytes = incomplete_bytes

    def record_unread(self, now_s: float, unread_bytes: int) -> None:
        """Record the size of the write buffer, and extend a deadline if the client has made progress."""
        before_bytes, self._unread_bytes = self._unread_bytes, unread_bytes
        if unread_bytes and (not before_bytes or unread_bytes < before_bytes):
            # Restart the read timeout: either replies have just begun to pile up, or the client has read some of them
            # since the last check.
            self._read_deadline_s = now_s + self._timeouts.unread_s
        elif before_bytes and not unread_bytes:
            # The client has just read all replies. If the node is waiting for the client to close, restart that
            # timeout.
            self._close_deadline_s = now_s + self._timeouts.linger_s

    def timeout_error(self, now_s: float, *, needs_token: bool) -> Refusal | None:
        """Return an error if the client has sent no token in time, or has stalled in the middle of a large request."""
        if needs_token and now_s >= self._token_deadline_s:
            what = f"no token was given within {self._timeouts.token_s:g} s"
            return Refusal("unauthenticated", what)
        if self._incomplete_bytes >= COUNTED_BYTES and now_s >= self._request_deadline_s:
            what = f"no more of the request arrived within {self._timeouts.unsent_s:g} s"
            return Refusal("request_timeout", what)
        return None

    def must_abort(self, now_s: float, *, is_lingering: bool) -> bool:
        """Return whether the client has missed its deadline to read its replies, or to close the connection.

        ``is_lingering`` means that the node has written its last reply and waits for the client to close.
        """
        if self._unread_bytes:
            return now_s >= self._read_deadline_s
        return is_lingering and now_s >= self._close_deadline_s

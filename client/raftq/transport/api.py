"""The interfaces between the client, ``failover`` and the connection to one node."""

import math
from collections.abc import Callable
from contextvars import ContextVar
from typing import Final, Generic, Literal, NamedTuple, Protocol, TypeVar

from raftq.wire.documents import Document

R = TypeVar("R")

WAITS_FOR_CAPACITY: Final = ContextVar("waits_for_room", default=True)
"""Whether a call is retried after ``store_full``. Callers set it to False if waiting would hold up other work."""

RETRY_UNTIL: Final = ContextVar("retry_until", default=math.inf)
"""The monotonic time after which a call is not retried. Callers set it if earlier calls have used the same key."""

RETRIES_UNAPPLIED: Final = ContextVar("retries_unapplied", default=True)
"""Whether a call is retried that was certainly not applied. Callers set it to False if they retry in another form."""

ON_NO_SPACE: Final = ContextVar[Callable[[], object] | None]("on_no_space", default=None)
"""Called, in any thread, when a call waits for storage that a smaller request might not need."""

UploadMode = Literal["send", "wait", "raise"]
UPLOAD_MODE: Final = ContextVar[UploadMode]("upload_mode", default="send")
"""What a call does with a request above ``LARGE_BYTES``. Only workers change the mode.

"wait" treats any timeout as a ``DefaultTimeout``, because the caller would only retry. "raise" raises ``UploadNeeded``.
"""


class UploadNeeded(Exception):  # noqa: N818 - control flow, not an error
    """A large request was not sent. So a worker learns of its size without encoding every request twice."""

    def __init__(self, size_bytes: int) -> None:
        super().__init__()
        self.size_bytes = size_bytes


class DefaultTimeout(float):
    """A timeout in seconds that the user has not chosen, and that a large request or a slow name lookup may exceed."""


class CallResult(NamedTuple, Generic[R]):
    """The response to a call.

    ``is_first_try``: the first attempt got a response, so no duplicate of the request can still arrive.
    """

    log_index: int  # of the state that the reply shows; 0 if unknown
    reply: R
    is_first_try: bool


class Transport(Protocol):
    """Carries calls to some node of the cluster. Use it from one event loop only, unless it says otherwise."""

    async def call(
        self,
        verb: str,
        document: Document,
        reply_type: type[R],
        *,
        timeout_s: float,
        wait_s: float = 0.0,
    ) -> CallResult[R]:
        """Send a request, wait for the reply, and decode it as ``reply_type``.

        Retryable errors are retried until ``timeout_s`` plus ``wait_s`` have passed (but see ``WAITS_FOR_CAPACITY``).
        ``wait_s`` is how long the node may hold the request while it waits for a task. A document with an idempotency
        key is treated as one that changes state. If the caller is cancelled, the node may still apply the call.

        Raises:
            RaftqError: the call was refused or failed, or its outcome is unknown.
        """
        ...

    async def close(self) -> None:
        """Close every connection; calls in flight fail. Idempotent."""
        ...


class Channel(Protocol):
    """Carries calls to one address. Connects when it is first used, and again when the connection is lost."""

    cluster_id: str | None
    """The cluster id of the connected node, or None until :mod:`~raftq.transport.cluster_ids` has asked that node."""

    @property
    def name(self) -> str:
        """The address, for messages."""
        ...

    async def send(self, verb: str, body: bytes, timeout_s: float) -> tuple[int, bytes]:
        """Send the JSON document ``body`` once. Return the log index (0 if unknown) and the body of the reply.

        Raises:
            ConnectionLost: there is no connection, or it ended, or no response came in time.
            RaftqError: the node responded with an error.
        """
        ...

    def disconnect_if_idle(self) -> None:
        """Give up the connection unless a call uses it."""
        ...

    async def close(self) -> None:
        """Close the connection; calls in flight fail. Idempotent."""
        ...

"""Send several messages in one request. This implements kombu's ``with producer.batch():`` on raftq."""

from typing import TYPE_CHECKING, Any

from raftq.adapters.celery.messages import Message
from raftq.tasks import Insert

if TYPE_CHECKING:
    from raftq.adapters.celery.channel import Channel


class PublishBatch:
    """Collects the messages of one channel, and sends them together when they make ``max_size`` tasks or more."""

    def __init__(self, channel: "Channel", max_size: int) -> None:
        self.channel = channel
        self._max_size = max_size
        self._inserts: list[Insert] = []

    def publish(self, message: Message, exchange: str, routing_key: str, **_kwargs: Any) -> None:
        """Add a message to the batch, and flush the batch if it is full."""
        self._inserts += self.channel.inserts_of(message, exchange, routing_key)
        if len(self._inserts) >= self._max_size:
            self.flush()

    def flush(self) -> None:
        """Send the collected messages.

        Raises:
            RaftqError: some of the messages may not have been sent.
        """
        inserts, self._inserts = self._inserts, []
        self.channel.write(inserts)

    def discard(self) -> None:
        """Drop the collected messages without sending them."""
        self._inserts.clear()

    def close(self) -> None:
        """Do nothing, because a batch holds no resources."""

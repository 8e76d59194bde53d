"""A kombu channel: publishes, consumes and acknowledges messages.

A message is a task. To requeue a message, the channel releases its task. It does not publish the message again, because
other queues of the exchange would get copies.

kombu calls the channel in the application's thread. A :class:`Feed` in the client's event loop claims the tasks,
holds them until they are acknowledged, and puts their messages into its ``inbox``.

kombu's base classes call some methods whose names begin with an underscore. Their docstrings begin with "Hook".
"""

import asyncio
import logging
import os
import re
import socket
import sys
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from itertools import count
from queue import Empty
from typing import Any, Final, NoReturn, Protocol, TypeVar

from amqp.protocol import queue_declare_ok_t
from celery import current_app
from celery.signals import task_prerun
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments
from kombu.utils.uuid import uuid

from raftq.adapters.celery.bindings import Binding, Bindings, HeldBinding
from raftq.adapters.celery.feed import Feed, Source
from raftq.adapters.celery.layout import Location, warn_ignored
from raftq.adapters.celery.messages import (
    Message,
    check_celery_task,
    check_sent_task,
    insert_of,
    is_rpc_reply,
    priority_of,
)
from raftq.adapters.celery.messages import Message as Payload
from raftq.adapters.celery.ordering import Ordering, Rank
from raftq.adapters.celery.queue_expiry import ARGUMENTS, QueueExpiry, expiry_ms_of
from raftq.adapters.celery.queue_order import configure_priority_order
from raftq.adapters.celery.queues import count_ready, count_waiting, purge
from raftq.adapters.celery.revocations import store_revocations
from raftq.client.async_client import AsyncClient, send_inserts
from raftq.client.sync_client import Client, bridge_of
from raftq.errors import MisuseError, PermissionDenied, RaftqError
from raftq.model.tasks import Insert
from raftq.wire.durations import Duration, duration_s

R = TypeVar("R")

REMOTE_CONTROL_SUFFIX: Final = ".pidbox"  # of the exchange and the queues for remote control
# AMQP's non-persistent delivery mode, which Celery uses for events and remote control replies.
NON_PERSISTENT: Final = 1

_log = logging.getLogger("raftq.adapters")


class _Connection(Protocol):
    """What a channel uses of its transport."""

    raftq_client: Client
    location: Location
    bindings: Bindings
    ordering: Ordering
    queue_expiry: QueueExpiry
    timeout_s: float
    is_worker: bool
    has_event_loop: bool
    connection_errors: Any

    def on_message_ready(self, channel: Any, message: Any, queue: str) -> None: ...

    def open_wakeup_socket(self) -> socket.socket: ...

    def wake(self) -> None: ...

    def become_worker(self) -> None: ...


class QoS(virtual.QoS):
    """Tracks unacknowledged messages for kombu. At shutdown, the feed releases their tasks, so kombu must not."""

    restore_at_shutdown = False


class Delivery(virtual.Message):
    """A received message.

    If it cannot be decoded, it goes to the dead-letter queue even when Celery acknowledges it.
    """

    body: Any

    def __init__(self, payload: Payload, channel: "Channel", **kwargs: Any) -> None:
        try:
            super().__init__(payload, channel, **kwargs)
            len(self.body)  # raise here, and not later when Celery logs the length
        except Exception:  # noqa: BLE001 - any client can put any value into the queue
            self.errors = [sys.exc_info()]  # kombu passes these to the consumer's error callback
            super().__init__({"properties": payload["properties"]}, channel, **kwargs)
            self.body = b""

    def _decode(self) -> Any:
        """Hook: decode the body. In a worker, also check that it is a valid task."""
        try:
            body = super()._decode()
            if self.channel.connection.is_worker:
                check_celery_task(self.headers, body)
        except Exception:
            self.errors.append(sys.exc_info())
            raise
        return body

    def ack(self, multiple: bool = False) -> None:
        """Acknowledge the message, or reject it if it could not be decoded."""
        if self.errors:
            self.reject()
        else:
            super().ack(multiple)

    def reject(self, requeue: bool = False) -> None:
        """Reject the message. If it could not be decoded, move it to the dead-letter queue with the reason."""
        if self.errors:
            _type, error, _traceback = self.errors[0]
            self.channel.dead_letter(self.delivery_tag, f"cannot be read: {error!r}")
        super().reject(requeue)  # after dead-lettering, this leaves the task where it is


class Channel(virtual.Channel):
    """A kombu channel on raftq. Call its methods from one thread at a time."""

    Message = Delivery
    QoS = QoS
    connection: _Connection
    supports_fanout = True
    do_restore = False
    receives_commands = False
    lease: Duration = "30s"
    from_transport_options = (*virtual.Channel.from_transport_options, "lease")

    def __init__(self, connection: _Connection, **kwargs: Any) -> None:
        super().__init__(connection, **kwargs)
        self._client = connection.raftq_client
        self._location = connection.location
        self._bindings = connection.bindings
        self._transient = set[str]()  # names of queues that live as long as this channel
        self._held_bindings: list[HeldBinding] = []
        self._feed: Feed | None = None  # opened by the first consumer
        self._unstarted: list[Callable[[Feed], None]] = []  # consumers that do not claim yet
        self._positions = count()  # of the queues from which it consumes
        self._pid = os.getpid()  # to notice a fork

    @property
    def client(self) -> NoReturn:
        """Tell an application that reads Redis through this attribute what to use instead."""
        raise AttributeError(
            "a raftq channel has no Redis client: get the length of a queue from"
            " channel.queue_declare(NAME, passive=True).message_count, or from raftq.Client().queues()"
        )

    # --- publish --------------------------------------------------------------------------------

    def basic_publish(
        self, message: Payload, exchange: str, routing_key: str, **_kwargs: Any
    ) -> None:
        """Insert one task for each queue to which the message is routed."""
        if exchange.endswith(REMOTE_CONTROL_SUFFIX):
            store_revocations(self._client, self._location, message)
        try:
            self.write(self.inserts_of(message, exchange, routing_key))
        except RaftqError as error:
            # After an error, kombu closes the connection, from which a worker also consumes. Losing a non-persistent
            # message, such as an event, does less harm.
            if message["properties"].get("delivery_mode") != NON_PERSISTENT:
                raise
            _log.warning("a message to %s %s is lost: %s", exchange, routing_key, error)

    def create_publish_batch(self, max_size: int) -> "PublishBatch":
        """Return a batch that collects messages and sends them together."""
        return PublishBatch(self, max_size)

    def inserts_of(self, message: Payload, exchange: str, routing_key: str) -> list[Insert]:
        """Add the delivery fields to ``message``, and return an ``Insert`` for each queue to which it is routed."""
        check_sent_task(message.get("headers") or {})
        self._inplace_augment_message(message, exchange, routing_key)
        queues = self._destinations(message, exchange, routing_key)
        expires = None if exchange else self._expiry_of(message, routing_key)
        inserts = [insert_of(queue, message, expires) for queue in sorted(queues)]
        if self.connection.ordering.is_redis:  # the queue says the priority
            inserts = [replace(insert, priority=0) for insert in inserts]
        return inserts

    def _expiry_of(self, message: Payload, queue: str) -> Duration | None:
        """Return when a message of the default exchange expires.

        Nobody deletes the queue of a caller that has gone.
        """
        expiry = self.connection.queue_expiry
        if expiry_ms := bridge_of(self._client).call(lambda client: expiry.read(client, queue)):
            return expiry_ms / 1_000
        return current_app.conf.result_expires or None if is_rpc_reply(message, queue) else None

    def write(self, inserts: list[Insert]) -> None:
        """Insert the tasks of a message or of a ``PublishBatch``; atomically if they fit into one request."""
        if len(inserts) == 1:
            bridge_of(self._client).call(lambda client: send_inserts(client, inserts))
        else:
            self._client.put_many(inserts)

    def encode_body(self, body: Any, encoding: str | None = None) -> tuple[Any, str]:
        """Leave text as it is, so that people can read it with ``raftq get``."""
        if isinstance(body, str):
            return body, "utf-8"
        encoded: tuple[Any, str] = super().encode_body(body, encoding or "base64")
        return encoded

    def decode_body(self, body: Any, encoding: str | None = None) -> Any:
        """Undo :meth:`encode_body`. kombu 5.3 does not know the encoding of text."""
        return body if encoding == "utf-8" else super().decode_body(body, encoding)

    def _destinations(self, message: Payload, exchange: str, routing_key: str) -> set[str]:
        """Return the raftq queues to which a message is routed."""
        if not exchange:  # the default exchange
            return {self._queue_for(message, routing_key)}
        may_be_lost = message["properties"].get("delivery_mode") == NON_PERSISTENT
        rows = self._read_bindings(exchange, allow_cached=may_be_lost)
        kind = self._exchange_type(exchange, rows)
        if queues := self._matching_queues(rows, message, exchange, routing_key):
            return queues
        # The cached bindings may lack a reply queue that was just created, so read them again. Skip that for events (a
        # topic exchange), because they often have no listener.
        if may_be_lost and kind != "topic":
            rows = self._read_bindings(exchange)
            if queues := self._matching_queues(rows, message, exchange, routing_key):
                return queues
        if self.deadletter_queue:
            return {self._queue_for(message, self.deadletter_queue)}
        if not may_be_lost and kind != "fanout":
            _log.warning(
                "a message to the exchange %s is lost: no queue has a binding for %s",
                exchange,
                routing_key,
            )
        return set()

    def _queue_for(self, message: Payload, queue: str) -> str:
        return self.connection.ordering.queue_for(self._location.queue(queue), priority_of(message))

    def _matching_queues(
        self, rows: list[Binding], message: Payload, exchange: str, routing_key: str
    ) -> set[str]:
        """Return the raftq queues of the bindings that match a routing key."""
        router = self.exchange_types[self._exchange_type(exchange, rows)]
        # In a topic exchange, a binding without a pattern would match every message.
        routes = [
            (row.routing_key, row.pattern or rf"{re.escape(row.routing_key)}\Z", row.queue)
            for row in rows
        ]
        names = router.lookup(routes, exchange, routing_key, None)
        transient = {row.queue for row in rows if row.is_transient}
        return {
            self._location.transient_queue(name)
            if name in transient
            else self._queue_for(message, name)
            for name in names
        }

    def _exchange_type(self, exchange: str, rows: list[Binding]) -> str:
        """Return the type of an exchange. If this process has not declared it, infer the type from its bindings."""
        declared = self.state.exchanges.get(exchange, {}).get("type")
        return declared or ("topic" if any(row.pattern for row in rows) else "direct")

    # --- queues and exchanges -------------------------------------------------------------------

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> Any:
        """Add the options of a ``Queue``, such as its maximum length, to its arguments. kombu would drop them."""
        return to_rabbitmq_queue_arguments(arguments, **options)

    def queue_declare(self, queue: str | None = None, passive: bool = False, **kwargs: Any) -> Any:
        """Record whether a queue is transient, and count its ready messages. raftq queues need not be created."""
        name, known = queue or f"amq.gen-{uuid()}", ["x-max-priority"]
        arguments, expiry_ms = kwargs.get("arguments") or {}, None
        if arguments.get("x-single-active-consumer"):  # ignoring it would reorder the messages
            raise MisuseError(
                f"remove x-single-active-consumer from the queue {name}. To consume one message at a time:"
                f" raftq queues set {self._location.queue(name)} --max-running 1"
            )
        if kwargs.get("auto_delete") or kwargs.get("exclusive"):
            self._transient.add(name)
            known += ARGUMENTS
            expiry_ms = expiry_ms_of(arguments)
        warn_ignored("queue argument", arguments, known)
        if not passive and not name.endswith(REMOTE_CONTROL_SUFFIX):  # those use bindings
            expiry = self.connection.queue_expiry
            bridge_of(self._client).call(lambda client: expiry.declare(client, name, expiry_ms))
        ready = 0
        # kombu declares a transient queue again for each message, which a count would slow down.
        if passive or name not in self._transient:
            try:
                ready = count_ready(self._client, self._cluster_queues(name))
            except PermissionDenied:  # a producer's token may allow only inserts
                if passive:
                    raise
        return queue_declare_ok_t(name, ready, 0)

    def _queue_bind(self, exchange: str, routing_key: str, pattern: str, queue: str) -> None:
        """Hook: store a binding in the cluster."""
        binding = Binding(routing_key or "", pattern or "", queue, queue in self._transient)
        if binding.is_transient:
            held = self._run(lambda client: self._bindings.hold(client, exchange, binding))
            self._held_bindings.append(held)
        else:
            self._run(lambda client: self._bindings.bind(client, exchange, binding))

    def get_table(self, exchange: str) -> list[tuple[str, str, str]]:
        """List the bindings of an exchange: routing key, pattern and queue."""
        return [row.route() for row in self._read_bindings(exchange)]

    def _read_bindings(self, exchange: str, *, allow_cached: bool = False) -> list[Binding]:
        return self._run(
            lambda client: self._bindings.table(client, exchange, allow_cached=allow_cached)
        )

    def _delete(self, queue: str, *args: Any, **_kwargs: Any) -> None:
        """Hook: delete a queue's messages and one binding. kombu calls this for each binding of the queue."""
        self._purge(queue)
        if args:
            exchange, routing_key, *_ = args
            self._unbind(queue, exchange, routing_key or "")

    def queue_unbind(
        self,
        queue: str,
        exchange: str | None = None,
        routing_key: str = "",
        *_args: Any,
        **_kwargs: Any,
    ) -> None:
        """Delete a binding in the cluster. kombu's own method would change only a copy of the bindings."""
        exchange = exchange or "amq.direct"  # as in kombu's queue_bind
        self.state.binding_delete(queue, exchange, routing_key)
        self._unbind(queue, exchange, routing_key or "")

    def _unbind(self, queue: str, exchange: str, routing_key: str) -> None:
        if queue in self._transient:
            removed = [
                held
                for held in self._held_bindings
                if (held.binding.queue, held.exchange, held.binding.routing_key)
                == (queue, exchange, routing_key)
            ]
            self._held_bindings = [held for held in self._held_bindings if held not in removed]
            self._run(lambda _client: _release_bindings(removed))
        else:
            binding = Binding(routing_key, "", queue, is_transient=False)
            self._run(lambda client: self._bindings.unbind(client, exchange, binding))

    def _size(self, queue: str) -> int:
        """Hook: count the messages that wait in a queue."""
        return count_waiting(self._client, self._cluster_queues(queue))

    def _purge(self, queue: str) -> int:
        """Hook: delete the messages that wait in a queue, and return their number."""
        return purge(self._client, self._cluster_queues(queue))

    def _cluster_queues(self, queue: str) -> list[str]:
        return list(self._ranks(queue, 0))

    def _ranks(self, queue: str, position: int) -> dict[str, Rank]:
        """Return the names of a queue in the cluster, with their ranks.

        A transient queue has the ordinary names too, because a publisher may not know that it is transient.
        """
        ranks = self.connection.ordering.ranks(self._location.queue(queue), position)
        if queue in self._transient:
            return dict.fromkeys(
                [*ranks, self._location.transient_queue(queue)], min(ranks.values())
            )
        return ranks

    # --- consume --------------------------------------------------------------------------------

    def basic_consume(
        self,
        queue: str,
        no_ack: bool,
        callback: Callable[..., Any],
        consumer_tag: str,
        **kwargs: Any,
    ) -> None:
        """Start claiming the tasks of a queue."""
        super().basic_consume(queue, no_ack, callback, consumer_tag, **kwargs)
        warn_ignored("consumer argument", kwargs.get("arguments"))
        self.receives_commands |= queue.endswith(REMOTE_CONTROL_SUFFIX)
        if _is_of_worker(callback):
            self.connection.become_worker()
            task_prerun.connect(self._ack_before_run, dispatch_uid=id(self))
        source = self._source(queue, no_ack=no_ack)
        queues = self._ranks(queue, next(self._positions))
        self._open_feed()
        self._unstarted.append(partial(Feed.consume, queues=queues, source=source))
        if self.connection.ordering.is_redis:  # the next consumer may have a queue that comes first
            self.connection.wake()
        else:
            self._start_consumers()

    def _start_consumers(self) -> None:
        consumers, self._unstarted = self._unstarted, []
        self._call_feed(lambda feed: [consume(feed) for consume in consumers]).result()

    def basic_cancel(self, consumer_tag: str) -> None:
        """Stop claiming from a queue, and release the tasks that the application has not seen."""
        self._start_consumers()
        queue = self._tag_to_queue.get(consumer_tag)
        super().basic_cancel(consumer_tag)
        if queue is not None and queue not in self._active_queues:
            self._call_feed(lambda feed: feed.cancel(queue)).result()
            # Close an idle feed now, because a pooled connection stays open.
            if self._feed is not None and self._feed.is_idle:
                self._run(self._close_feed)

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False
    ) -> None:
        """Change how many tasks the feed holds at most."""
        super().basic_qos(prefetch_size, prefetch_count, apply_global)
        self._call_feed(lambda feed: feed.set_prefetch(prefetch_count))

    def basic_get(self, queue: str, no_ack: bool = False, **kwargs: Any) -> Any:
        """Return one message without waiting, or None. With ``no_ack``, delete its task at once."""
        message = super().basic_get(queue, no_ack, **kwargs)
        if no_ack and message is not None:
            self._delete_now(message.delivery_tag, frees_slot=True)
        return message

    def _get(self, queue: str, timeout: float | None = None) -> Payload:
        """Hook: claim one message without waiting, for ``basic_get``. Raise ``Empty`` if there is none."""
        del timeout
        feed = self._open_feed()
        source = self._source(queue, no_ack=False)
        message = self._run(lambda _client: feed.get(self._cluster_queues(queue), source))
        if message is None:
            raise Empty
        return message

    def deliver_next(self) -> bool:
        """Deliver one message to its consumer, if the prefetch limit allows it. Return whether one was delivered.

        If a message makes a worker raise an exception, the message goes to the dead-letter queue.
        Otherwise it would crash one worker after another.
        """
        if self._unstarted:
            self._start_consumers()
        if self._feed is None or not self._feed.inbox or not self.qos.can_consume():
            return False
        queue, message = self._feed.inbox.popleft()
        try:
            self.connection.on_message_ready(self, message, queue)
        except self.connection.connection_errors:
            raise
        except Exception as error:
            if not self.connection.is_worker:
                raise
            _log.exception("a message of %s made the worker fail", queue)
            self.dead_letter(
                message["properties"]["delivery_tag"], f"made the worker fail: {error!r}"
            )
        return True

    def _source(self, queue: str, *, no_ack: bool) -> Source:
        return Source(queue, no_ack, is_transient=queue in self._transient)

    # --- settle ---------------------------------------------------------------------------------

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        """Delete a message's task, and wait until that is stored.

        The event loop of Celery's worker does not wait, because it acknowledges only tasks that have already started.
        """
        super().basic_ack(delivery_tag, multiple)
        self._wake_if_pending()
        if self.connection.has_event_loop:
            self._call_feed(lambda feed: feed.finish(delivery_tag))
        else:
            self._delete_now(delivery_tag, frees_slot=True)

    def _ack_before_run(self, task: Any, **_kwargs: Any) -> None:
        """Delete the message of a task that is about to run in this process, unless it has ``acks_late``.

        Celery leaves its early acknowledgement to the worker's loop, which that task may block.
        """
        if not task.acks_late and (tag := (task.request.properties or {}).get("delivery_tag")):
            self._delete_now(tag, frees_slot=False)

    def _delete_now(self, tag: str, *, frees_slot: bool) -> None:
        """Delete a message's task. After the connection's timeout, the deletion continues in the background."""
        if (feed := self._feed) is None or self._pid != os.getpid():
            return
        try:
            self._run(
                lambda _client: asyncio.wait_for(
                    feed.delete_now(tag, frees_slot=frees_slot), self.connection.timeout_s
                )
            )
        except TimeoutError:
            _log.warning("the acknowledgement of %s is not stored yet, so it may run again", tag)

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        """Release a message's task if ``requeue`` is true, otherwise move the task to the dead-letter queue."""
        if not requeue:
            self.dead_letter(delivery_tag, "rejected by the worker")
            return
        self.qos.ack(delivery_tag)  # only removes the tag from kombu's table of open deliveries
        self._call_feed(lambda feed: feed.release(delivery_tag))
        self._wake_if_pending()

    def dead_letter(self, delivery_tag: str, err: str) -> None:
        """Move a message's task to the dead-letter queue, unless the message was already acknowledged or rejected."""
        self.qos.ack(delivery_tag)
        self._call_feed(lambda feed: feed.dead_letter(delivery_tag, err))
        self._wake_if_pending()

    def _restore(self, message: virtual.Message) -> None:
        """Hook: put an unacknowledged message back into its queue, for kombu's basic_recover."""
        self._call_feed(lambda feed: feed.release(message.delivery_tag))

    def _wake_if_pending(self) -> None:
        """Wake the connection if messages wait in the inbox because of the prefetch limit."""
        if self._feed is not None and self._feed.inbox:
            self.connection.wake()

    def close(self) -> None:
        """Release the channel's tasks and its transient bindings."""
        if self.closed:
            return
        super().close()
        task_prerun.disconnect(dispatch_uid=id(self))
        if self._pid != os.getpid():  # after a fork, tasks and bindings belong to the parent
            return
        self._run(lambda _client: _release_bindings(self._held_bindings))
        self._run(self._close_feed)

    # --- the feed, which runs in the client's event loop ----------------------------------------

    async def _close_feed(self, _client: AsyncClient) -> None:
        feed, self._feed = self._feed, None
        if feed is not None:
            await feed.close()

    def _call_feed(self, action: Callable[[Feed], object]) -> "Future[None]":
        """Schedule ``action(feed)`` in the feed's event loop, if this process has a feed. Return the call's future."""
        if self._feed is None or self._pid != os.getpid():
            done = Future[None]()
            done.set_result(None)
            return done
        return self._feed.call_threadsafe(action)

    def _open_feed(self) -> Feed:
        if self._feed is None:
            self.connection.open_wakeup_socket()
            self._feed = self._run(self._make_feed)
        return self._feed

    async def _make_feed(self, client: AsyncClient) -> Feed:
        is_required = self.connection.ordering.is_redis
        await configure_priority_order(client, f"{self._location.path}/*", is_required=is_required)
        open_client = bridge_of(self._client).open_async
        feed = Feed(client, duration_s(self.lease), open_client, self.connection.wake)
        feed.set_prefetch(self.qos.prefetch_count)
        return feed

    def _run(self, start: Callable[[AsyncClient], Coroutine[Any, Any, R]]) -> R:
        return bridge_of(self._client).run(start)


def _is_of_worker(callback: Callable[..., Any]) -> bool:
    """Return whether a consumer's callback leads to Celery's worker, which registers no event loop under gevent."""
    on_message = getattr(getattr(callback, "__self__", None), "on_message", None)
    return str(getattr(on_message, "__module__", "")).startswith("celery.worker.")


async def _release_bindings(bindings: list[HeldBinding]) -> None:
    for held in bindings:
        await held.release()


class PublishBatch:
    """Collects the messages of one channel, and sends them together when they make ``max_size`` tasks or more."""

    def __init__(self, channel: Channel, max_size: int) -> None:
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

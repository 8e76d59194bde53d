"""Read the pending tasks of a Celery application from all queues of a RabbitMQ virtual host.

AMQP cannot list queues, so their names come from RabbitMQ's management plugin.

Reading a message takes it from its queue, and a quorum queue drops a message that was requeued more than 20 times. So
each task is read only once if possible: it is acknowledged as soon as raftq has stored it, and a dry run only
counts messages.
"""

import json
import re
from base64 import b64encode
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any, Final, TypeAlias
from urllib.parse import quote
from urllib.request import Request, urlopen

from raftq.adapters.backlogs.importer import ImportCounts, PendingTask, import_driver
from raftq.adapters.celery.layout import Location
from raftq.adapters.celery.messages import Message, insert_of, is_celery_task
from raftq.errors import RaftqError

TIMEOUT_S: Final = 30
MANAGEMENT_PORT: Final = 15_672
MANAGEMENT_TLS_PORT: Final = 15_671
# With quorum queues, Celery keeps tasks with an ETA in a chain of delay queues ("levels"). Each level delays a task
# half as long as the level above it.
DELAY_QUEUE: Final = re.compile(r"(?P<prefix>.+_)?celery_delayed_(?P<level>\d+)")
DELIVERY_EXCHANGE: Final = "celery_delayed_delivery"
# The delay in a routing key: a bit for each level.
DELAY_PREFIX: Final = re.compile(r"(?:[01]\.){28}")
# AMQP properties that kombu's message format stores outside "properties".
TOP_LEVEL_PROPERTIES: Final = {"content_type", "content_encoding", "application_headers"}

ManagementApi: TypeAlias = Callable[[str], list[dict[str, Any]]]
"""A function that lists the ``queues`` or the ``bindings`` of the virtual host."""


def create_connection(url: str) -> Any:
    """Return a kombu connection, which connects on first use."""
    return import_driver("kombu", "raftq[celery]").Connection(url)


def management_api(broker: Any, url: str | None) -> ManagementApi:
    """Return a function that queries the management plugin with the broker's credentials.

    Without ``url``, the plugin is expected on the broker's host, and is queried over TLS if the broker uses TLS.
    """
    # For amqps://, kombu sets ``ssl`` only when it creates the transport.
    uses_tls = broker.ssl or broker.transport_cls == "amqps"
    scheme, port = ("https", MANAGEMENT_TLS_PORT) if uses_tls else ("http", MANAGEMENT_PORT)
    host = f"[{broker.hostname}]" if ":" in (broker.hostname or "") else broker.hostname
    address = (url or f"{scheme}://{host}:{port}").rstrip("/")
    virtual_host = quote(broker.virtual_host or "/", safe="")
    credentials = b64encode(f"{broker.userid or 'guest'}:{broker.password or 'guest'}".encode())

    def query(kind: str) -> list[dict[str, Any]]:
        request = Request(f"{address}/api/{kind}/{virtual_host}")  # noqa: S310 - the user's URL
        # A redirect could lead to plain HTTP or to another host, so it must not carry the password.
        request.add_unredirected_header("Authorization", f"Basic {credentials.decode()}")
        try:
            with urlopen(request, timeout=TIMEOUT_S) as response:  # noqa: S310
                rows: list[dict[str, Any]] = json.load(response)
                return rows
        except (OSError, ValueError) as error:
            raise RaftqError(
                f"RabbitMQ's management plugin, which lists the queues, does not respond at {address}: {error}",
                code="source_error",
            ) from error

    return query


def count_messages(
    broker: Any, location: Location, management: ManagementApi
) -> Iterator[ImportCounts]:
    """Count the messages of each queue without reading them."""
    for name in _unacked_by_queue(management):
        count = broker.default_channel.queue_declare(name, passive=True).message_count
        if count:
            yield ImportCounts(location.queue(name), count)


def read_tasks(
    broker: Any, location: Location, management: ManagementApi, skipped: Counter[str]
) -> Iterator[PendingTask]:
    """Yield the tasks of all queues.

    Keep the connection open until the tasks are imported, because RabbitMQ requeues unacknowledged messages when it
    closes. Messages that are not tasks, or that a running worker holds, are counted in ``skipped``.
    """
    broker.ensure_connection(max_retries=1)
    channel = broker.default_channel
    bindings = management("bindings")
    for name, unacked in _unacked_by_queue(management).items():
        if unacked and channel.queue_declare(name, passive=True).consumer_count:
            skipped[f"held by a running worker, in the queue {name}"] += unacked
        while raw := channel.basic_get(name):
            message = channel.message_to_python(raw)
            if not is_celery_task(message.headers, message.body):
                skipped[f"not a Celery task, in the queue {name}"] += 1
                continue  # it stays unacknowledged, so this connection does not get it again
            queues = _destinations(bindings, name, message.delivery_info["routing_key"])
            for queue in queues:
                insert = insert_of(location.queue(queue), _convert_message(message, queue))
                # Delete the message only with its last copy.
                ack = message.ack if queue == queues[-1] else None
                yield PendingTask(_source_id(message, queue), insert, delete_in_source=ack)


def finish_deleting(broker: Any, management: ManagementApi) -> None:
    """Wait until RabbitMQ has deleted the acknowledged messages. Call this before you close the connection.

    When a connection closes, a quorum queue drops the acknowledgements that it has not stored yet. It does store them
    before it answers a read, so this function reads once from each queue. If that read gets a message, the message is
    requeued when the connection closes.
    """
    for name in _unacked_by_queue(management):
        broker.default_channel.basic_get(name)


def _unacked_by_queue(management: ManagementApi) -> dict[str, int]:
    """Return the number of unacknowledged messages by queue name, in the order in which to read the queues.

    A task with an ETA moves down the delay levels and then into its own queue. The queues are sorted in the same order,
    so that a task which moves during the import is not missed.
    """

    def delay_level(row: dict[str, Any]) -> int:
        delayed = DELAY_QUEUE.fullmatch(row["name"])
        return int(delayed["level"]) if delayed else -1  # other queues come after level 0

    # Only its owner can read an exclusive queue, and a stream does not support basic_get.
    rows = [
        row for row in management("queues") if not row.get("exclusive") and row["type"] != "stream"
    ]
    rows.sort(key=delay_level, reverse=True)
    return {row["name"]: row.get("messages_unacknowledged", 0) for row in rows}


def _destinations(bindings: list[dict[str, Any]], queue: str, routing_key: str) -> list[str]:
    """Return the queues for a task: its current queue or, if it is delayed, those it would reach at its ETA."""
    delayed = DELAY_QUEUE.fullmatch(queue)
    if delayed is None:
        return [queue]
    queues = _bound_queues(bindings, f"{delayed['prefix'] or ''}{DELIVERY_EXCHANGE}", routing_key)
    # If no binding matches, take the task's original routing key as the name of its queue.
    return sorted(queues) or [DELAY_PREFIX.sub("", routing_key, count=1)]


def _bound_queues(bindings: list[dict[str, Any]], exchange: str, routing_key: str) -> set[str]:
    """Return the queues that a routing key reaches. Celery uses delay queues only with topic exchanges."""
    queues: set[str] = set()
    for row in bindings:
        if row["source"] == exchange and _matches(row["routing_key"], routing_key):
            name = row["destination"]
            is_queue = row["destination_type"] == "queue"
            queues |= {name} if is_queue else _bound_queues(bindings, name, routing_key)
    return queues


def _matches(pattern: str, routing_key: str) -> bool:
    """Return whether a routing key matches a topic binding's pattern: ``*`` is one word, ``#`` zero or more."""
    wildcards = {"*": r"[^.]*\.", "#": r"(?:[^.]*\.)*"}  # each word with the dot after it
    words = (wildcards.get(word) or re.escape(f"{word}.") for word in pattern.split("."))
    return re.fullmatch("".join(words), f"{routing_key}.") is not None


def _convert_message(message: Any, queue: str) -> Message:
    """Convert an AMQP message to the format of raftq's transport. Retries of the task are routed to ``queue``."""
    body, encoding = message.body, "utf-8"
    if not isinstance(body, str):
        body, encoding = b64encode(body).decode(), "base64"
    properties = {
        name: value
        for name, value in message.properties.items()
        if name not in TOP_LEVEL_PROPERTIES
    }
    headers = {name: value for name, value in message.headers.items() if name != "compression"}
    delivery_info = {"exchange": "", "routing_key": queue}
    return {
        "body": body,
        "content-encoding": message.content_encoding,
        "content-type": message.content_type,
        "headers": headers,  # without "compression", because kombu has decompressed the body
        "properties": properties
        | {"body_encoding": encoding, "delivery_info": delivery_info, "delivery_tag": ""},
    }


def _source_id(message: Any, queue: str) -> str:
    """Return a string that distinguishes a task from all other tasks and from its own retries."""
    headers = message.headers
    return f"celery {headers.get('id')} {headers.get('retries')} {headers.get('eta')} {queue} {message.body!r}"

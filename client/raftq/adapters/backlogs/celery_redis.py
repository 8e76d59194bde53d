"""Read the pending tasks of a Celery application from Redis.

kombu stores a queue as a list with the newest message first, plus one list for each priority. A message that a worker
has received stays in the hash ``unacked`` until the worker acknowledges it. Most tasks with an ETA are in that hash.
"""

import json
import re
from base64 import b64decode
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import Any, Final

from raftq.adapters.backlogs.importer import PendingTask, import_driver
from raftq.adapters.celery.layout import Location
from raftq.adapters.celery.messages import Message, insert_of, is_celery_task

PAGE_SIZE: Final = 1_000  # messages or keys to read in one Redis request
UNACKED_KEY: Final = "unacked"
REPLY_QUEUE_SUFFIX: Final = ".reply.celery.pidbox"  # queues with replies to `celery inspect`
BINDING_KEY_PREFIX: Final = "_kombu.binding."
# kombu's option "sep" joins a queue's name and a priority, and the fields of a binding.
DEFAULT_SEPARATOR: Final = "\x06\x16"
RECOMMENDED_SEPARATOR: Final = ":"  # by Celery's documentation
PRIORITY_LIST: Final = re.compile(
    f"(?P<queue>.+)(?:{DEFAULT_SEPARATOR}|{RECOMMENDED_SEPARATOR})(?P<priority>[1-9])"
)


def read_tasks(
    url: str, location: Location, skipped: Counter[str], key_prefix: str = ""
) -> Iterator[PendingTask]:
    """Yield the tasks, the oldest of each list first, without changing anything in Redis.

    Queued messages that are not tasks are counted in ``skipped``. ``key_prefix`` is Celery's ``global_keyprefix``.
    A worker that consumes meanwhile shifts the pages of a list, so that tasks can be missed.
    """
    redis = import_driver("redis", "redis").Redis.from_url(url)
    yield from _queued_tasks(redis, location, skipped, key_prefix)
    yield from _unacked_tasks(redis, location, key_prefix)


def _queued_tasks(
    redis: Any, location: Location, skipped: Counter[str], key_prefix: str
) -> Iterator[PendingTask]:
    for key in redis.scan_iter(match=f"{key_prefix}*", count=PAGE_SIZE, _type="list"):
        name = key.decode(errors="replace").removeprefix(key_prefix)
        if name.endswith(REPLY_QUEUE_SUFFIX):
            continue
        for message in _read_messages(redis, key):
            queue = _queue_name(name, message)
            if _is_task(message):
                yield _pending_task(location, queue, message)
            else:
                skipped[f"not a Celery task, in the queue {queue}"] += 1


def _unacked_tasks(redis: Any, location: Location, key_prefix: str) -> Iterator[PendingTask]:
    for _, text in redis.hscan_iter(key_prefix + UNACKED_KEY, count=PAGE_SIZE):
        message, exchange, routing_key = json.loads(text)
        if _is_task(message):
            for queue in _bound_queues(redis, key_prefix, exchange, routing_key):
                yield _pending_task(location, queue, message)


def _read_messages(redis: Any, key: bytes) -> Iterator[Message]:
    """Yield the messages of a list, oldest first. Stop at an item that is not kombu's: the list is not a queue."""
    end = -1  # negative indexes count from the tail, where the oldest message is
    while page := redis.lrange(key, end - PAGE_SIZE + 1, end):
        for text in reversed(page):
            try:
                message = json.loads(text)
            except ValueError:
                return
            if not (isinstance(message, dict) and "properties" in message and "body" in message):
                return
            yield message
        end -= PAGE_SIZE


def _is_task(message: Message) -> bool:
    is_text = message["properties"].get("body_encoding") != "base64"
    body = message["body"] if is_text else b64decode(message["body"])
    return is_celery_task(message.get("headers") or {}, body)


def _queue_name(name: str, message: Message) -> str:
    """Return the queue name for a Redis list: the list's name without its priority suffix.

    The list ``mail:3`` may also be a queue with that very name. kombu rounds a priority down to choose the list, so the
    suffix is a priority only if the message has at least that priority.
    """
    match = PRIORITY_LIST.fullmatch(name)
    priority = int(message["properties"].get("priority") or 0)
    if match and priority >= int(match["priority"]):
        return match["queue"]
    return name


def _bound_queues(redis: Any, key_prefix: str, exchange: str, routing_key: str) -> list[str]:
    """Return the queues to which an exchange routes a message, as kombu does when it restores the message."""
    if not exchange:  # the default exchange
        return [routing_key]
    queues = []
    for member in redis.smembers(f"{key_prefix}{BINDING_KEY_PREFIX}{exchange}"):
        text = member.decode()
        separator = DEFAULT_SEPARATOR if DEFAULT_SEPARATOR in text else RECOMMENDED_SEPARATOR
        key, pattern, queue = text.split(separator, 2)
        is_match = re.match(pattern, routing_key) if pattern else key == routing_key
        if is_match:
            queues.append(queue)
    # A guess if no binding matches, so that the task is not left out.
    return queues or [routing_key]


def _pending_task(location: Location, queue: str, message: Message) -> PendingTask:
    insert = insert_of(location.queue(queue), message)
    # In Redis, priority 0 comes first; in raftq, the largest one.
    insert = replace(insert, priority=-insert.priority)
    return PendingTask(
        source_id=f"celery {message['properties']['delivery_tag']} {queue}", insert=insert
    )

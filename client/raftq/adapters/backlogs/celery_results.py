"""Read the results of a Celery application, and the progress of its chords, from Redis.

The result of a task or a group is one key. A chord has several keys, named like its group plus a suffix. This module
reads all of them when it finds the key with the chord's size.
"""

import json
import math
from collections.abc import Iterator
from typing import Any, Final

from raftq.adapters.backlogs.importer import import_driver
from raftq.adapters.celery.chords import Chords
from raftq.adapters.celery.layout import Location
from raftq.adapters.expiring_docs import ExpiringDocs
from raftq.adapters.names import doc_id
from raftq.errors import RaftqError
from raftq.model.docs import DocInsert
from raftq.wire.names import MAX_LEASE_MS

PAGE_SIZE: Final = 1_000  # keys to scan in one Redis request
TASK_PREFIX: Final = "celery-task-meta-"
GROUP_PREFIX: Final = "celery-taskset-meta-"
# The suffixes of the keys of a chord.
SIZE_SUFFIX: Final = ".s"  # how many parts the chord had when it was sent
ADDED_SUFFIX: Final = ".t"  # how many parts were added later
RESULTS_SUFFIX: Final = ".j"  # the results of the parts that have ended
CLAIM_SUFFIX: Final = ".c"  # the lock of the worker that sends the final task; not imported


def read_results(url: str, location: Location, key_prefix: str = "") -> Iterator[DocInsert]:
    """Yield all results as docs for raftq's result backend, without changing anything in Redis.

    ``key_prefix`` is Celery's ``global_keyprefix``. Keys without it are read too, because it may be set only for the
    broker. It stays in the ids of results, because raftq's result backend follows that option too.
    """
    redis = import_driver("redis", "redis").Redis.from_url(url)
    yield from _read_keys(redis, location, "")
    if key_prefix:
        separator = "" if key_prefix[-1] in ":_-." else "_"  # as Celery's result backends add it
        yield from _read_keys(redis, location, key_prefix + separator)


def _read_keys(redis: Any, location: Location, key_prefix: str) -> Iterator[DocInsert]:
    for prefix in (TASK_PREFIX, GROUP_PREFIX):
        for key in redis.scan_iter(match=f"{key_prefix}{prefix}*", count=PAGE_SIZE, _type="string"):
            name = key.decode()
            value, ttl_ms = redis.pipeline().get(key).pttl(key).execute()
            # A suffix counts only in the key of a group, because the id of a task may end in ".s" too.
            is_of_group = prefix == GROUP_PREFIX
            if value is None or (is_of_group and name.endswith((ADDED_SUFFIX, CLAIM_SUFFIX))):
                continue
            # "Never expires" is -1 in Redis, and 0 for ExpiringDocs. Other lifetimes are cut to 7 days.
            lifetime_ms = min(max(ttl_ms, 0), MAX_LEASE_MS)
            if is_of_group and name.endswith(SIZE_SUFFIX):
                chords = Chords(location.results, lifetime_ms, key_prefix + prefix)
                yield from _read_chord(redis, chords, name.removesuffix(SIZE_SUFFIX), int(value))
            else:
                docs = ExpiringDocs(location.results, lifetime_ms)
                yield docs.new(doc_id(name), _decode_if_text(value))


def _read_chord(redis: Any, chords: Chords, key: str, size: int) -> Iterator[DocInsert]:
    """Yield a doc for each finished part of a chord, and one for the chord's size."""
    _, _, group = key.partition(GROUP_PREFIX)
    for part_json, index in _read_parts(redis, key + RESULTS_SUFFIX):
        try:
            _, part_id, state, result = json.loads(part_json)  # the first item is always 1
        except ValueError as error:
            message = (
                f"the results of the chord {group} are not JSON: let the old workers finish it"
            )
            raise RaftqError(message, code="source_error") from error
        yield chords.part_doc(group, part_id, index, json.dumps([part_id, state, result]))
    yield chords.size_doc(group, size + int(redis.get(key + ADDED_SUFFIX) or 0))


def _read_parts(redis: Any, key: str) -> list[tuple[bytes, int | None]]:
    """Return the results of a chord's finished parts, each with its position in the group if it has one."""
    if redis.type(key) == b"list":  # with Celery's option result_chord_ordered=False
        return [(part, None) for part in redis.lrange(key, 0, -1)]
    scored = redis.zrange(key, 0, -1, withscores=True)
    return [(part, None if math.isinf(score) else int(score)) for part, score in scored]


def _decode_if_text(value: bytes) -> str | bytes:
    """Return a value as raftq's result backend stores it: as text, or as bytes if it is not valid UTF-8."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value

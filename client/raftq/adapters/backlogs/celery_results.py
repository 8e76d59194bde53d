"""Read the results of a Celery application, and the progress of its chords, from Redis.

For each chord, Redis stores the size and a sorted set with the results of the tasks that have ended.
"""

import json
import math
from collections.abc import Iterator
from typing import Any, Final

from raftq.adapters.backlogs.moving import LEASE_MS_MAX, import_driver
from raftq.adapters.celery.chords import Chords
from raftq.adapters.celery.layout import Location, doc_id
from raftq.adapters.expiring_docs import ExpiringDocs
from raftq.docs import DocInsert

PAGE_SIZE: Final = 1_000  # keys to scan in one Redis request
TASK_PREFIX: Final = "celery-task-meta-"
GROUP_PREFIX: Final = "celery-taskset-meta-"
# The suffixes of the keys of a chord.
SIZE_SUFFIX: Final = ".s"
ADDED_SUFFIX: Final = ".t"  # how many tasks were added to the chord after it was sent
RESULTS_SUFFIX: Final = ".j"
CLAIM_SUFFIX: Final = ".c"


def read_results(url: str, location: Location) -> Iterator[DocInsert]:
    """Yield all results as docs for raftq's result backend, without changing anything in Redis."""
    redis = import_driver("redis", "redis").Redis.from_url(url)
    for prefix in (TASK_PREFIX, GROUP_PREFIX):
        for key in redis.scan_iter(match=f"{prefix}*", count=PAGE_SIZE, _type="string"):
            name = key.decode()
            value, ttl_ms = redis.pipeline().get(key).pttl(key).execute()
            if value is None or name.endswith((ADDED_SUFFIX, CLAIM_SUFFIX)):
                continue
            lifetime_ms = min(max(ttl_ms, 0), LEASE_MS_MAX)  # Redis reports "never expires" as -1
            docs = ExpiringDocs(location.results, lifetime_ms)
            if name.endswith(SIZE_SUFFIX):
                chord_key = name.removesuffix(SIZE_SUFFIX)
                yield from _read_chord(redis, Chords(docs), chord_key, size=int(value))
            else:
                yield docs.new(doc_id(name), _decode_if_text(value))


def _read_chord(redis: Any, chords: Chords, key: str, size: int) -> Iterator[DocInsert]:
    """Yield a doc for each finished part of a chord, and one for the chord's size."""
    group = key.removeprefix(GROUP_PREFIX)
    for part_json, index in redis.zrange(key + RESULTS_SUFFIX, 0, -1, withscores=True):
        _, part, state, result = json.loads(part_json)
        value = json.dumps([part, state, result])
        yield chords.part_doc(group, part, None if math.isinf(index) else int(index), value)
    yield chords.size_doc(group, size + int(redis.get(key + ADDED_SUFFIX) or 0))


def _decode_if_text(value: bytes) -> str | bytes:
    """Return a value as raftq's result backend stores it: as text, or as bytes if it is not valid UTF-8."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value

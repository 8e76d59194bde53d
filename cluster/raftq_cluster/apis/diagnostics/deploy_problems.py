"""Report a worker whose newer code keeps the declarations of other running code from applying.

That blocks a rollback. The workers' docs show which code runs (``raftq.wire.live_code``), and the records of functions
show which is current. Workers of raftq 0.2 have no such doc, and are not reported.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import permutations
from typing import Final, NamedTuple

import msgspec

from raftq.wire.diagnosis import Problem
from raftq.wire.jobs import record_id
from raftq.wire.live_code import KEY_END, KEY_START, Code, code_of
from raftq.wire.names import FUNCTIONS_SUFFIX
from raftq.wire.worker_names import place_of
from raftq_cluster.apis.diagnostics.local_reads import read
from raftq_cluster.apis.diagnostics.thresholds import (
    LATE_MS,
    MAX_PROBLEMS_PER_KIND,
    STALLED_MS,
    UNSERVED_MS,
)
from raftq_cluster.core.queries import Docs
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.refusals import Refusal

# One check examines at most this many apps, this many docs of running code in each, and this many of its records.
_MAX_APPS: Final = 100
_MAX_RELEASES: Final = 10
_MAX_RECORDS: Final = 100


class _Release(NamedTuple):
    code: Code
    since: int


class _Versions(msgspec.Struct, frozen=True):
    seen: tuple[str, ...] = ()
    current: str = ""


class _Record(msgspec.Struct, frozen=True):
    versions: _Versions = _Versions()


async def deploy_problems(service: ServiceApi, now_ms: int, only: Collection[str]) -> list[Problem]:
    """Return at most one problem for each app whose records the client may read."""
    workers = [worker for _, worker in service.workers() if not worker.ended_at]
    apps = {queue.rpartition("/")[0] for worker in workers for queue in worker.queues}
    problems = []
    for app in sorted(apps)[:_MAX_APPS]:
        with suppress(Refusal):  # the token may not read the records
            releases = await _releases(service, app, now_ms)
            if keys := _disputed_keys(app, releases, only):
                versions = await _versions(service, app, keys[:_MAX_RECORDS])
                problems += list(_blocked(app, releases, versions, now_ms))[:1]
    return problems[:MAX_PROBLEMS_PER_KIND]


async def _releases(service: ServiceApi, app: str, now_ms: int) -> list[_Release]:
    """Return the code that competes with other code now. Only then do its workers touch its doc."""
    namespace = app + FUNCTIONS_SUFFIX
    docs = await read(service, Docs(namespace, (), None, KEY_START, KEY_END, _MAX_RECORDS, True))
    ids = tuple(doc.id for doc in docs if doc.modified > now_ms - UNSERVED_MS)[:_MAX_RELEASES]
    docs = await read(service, Docs(namespace, ids, None, "", "", len(ids), False)) if ids else []
    return [_Release(code_of(doc.value), doc.created) for doc in docs]


def _disputed_keys(app: str, releases: Sequence[_Release], only: Collection[str]) -> list[str]:
    keys = {
        key
        for first, second in permutations(releases, 2)
        for key, declared in first.code.declared.items()
        if second.code.declared.get(key, declared).digest != declared.digest
    }
    return sorted(key for key in keys if not only or _queue_of(app, key) in only)


async def _versions(service: ServiceApi, app: str, keys: Sequence[str]) -> dict[str, _Versions]:
    ids = tuple(map(record_id, keys))
    versions = {}
    for doc in await read(
        service, Docs(app + FUNCTIONS_SUFFIX, ids, None, "", "", len(ids), False)
    ):
        with suppress(msgspec.MsgspecError, RecursionError, UnicodeDecodeError):
            versions[doc.key] = msgspec.json.decode(doc.value, type=_Record).versions
    return versions


def _blocked(
    app: str, releases: Sequence[_Release], versions: Mapping[str, _Versions], now_ms: int
) -> Iterator[Problem]:
    for newer, older in permutations(releases, 2):
        since = max(newer.since, older.since)
        # Older code that has started last is probably a rollback. Otherwise, allow for a slow deploy.
        if since > now_ms - (STALLED_MS if older.since > newer.since else LATE_MS):
            continue
        for key, found in versions.items():
            if _overrides(newer.code, older.code, key, found):
                queue = _queue_of(app, key)
                new, old = place_of(newer.code.worker), place_of(older.code.worker)
                yield Problem(
                    kind="rollback_blocked",
                    what=f"Newer code of {queue} still runs: {new}",
                    why="Its schedules, limits and subscriptions apply, and not those of the older code.",
                    do=f"to roll back, stop {new}; to complete the deploy, stop {old}",
                    since=since,
                    queue=queue,
                )


def _overrides(newer: Code, older: Code, key: str, versions: _Versions) -> bool:
    new, old = newer.declared.get(key), older.declared.get(key)
    if new is None or old is None or new.implemented != old.implemented:
        return False
    is_current = new.digest == versions.current and new.digest in versions.seen
    return is_current and old.digest in versions.seen[: versions.seen.index(new.digest)]


def _queue_of(app: str, key: str) -> str:
    """Return the queue of a function's record, or the path of a shared limit's."""
    return f"{app}/{key.rpartition('/')[2]}"

"""Decide which version of the code may store a function's schedule and limits in the cluster.

During a deploy, workers with old and new code run side by side, and any of them can start last. The newest code that
some worker still runs decides. So old code overwrites nothing during a deploy, but takes over some minutes after a
rollback.

A version is identified by a digest of the function's schedule and limits. For each function, a doc lists the digests in
the order in which they first appeared, and names the *current* one. Each worker checks that doc once a minute. A worker
with older code *asks* whether the current code still runs, by incrementing a counter, and a worker with the current
code *answers* by resetting it. After ``UNANSWERED_MAX`` unanswered questions, the older code becomes current.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from raftq.client import AsyncClient
from raftq.docs import Doc, DocInsert
from raftq.errors import Denied, DependencyError
from raftq.jobs.held_tasks import RETRY_PAUSE_S, TRIES_MAX
from raftq.jobs.limits import limits_of
from raftq.jobs.schedule_tasks import schedule_in_code, schedules_queue
from raftq.tasks import Modification

if TYPE_CHECKING:
    from raftq.jobs.functions import JobFunction

CHECK_INTERVAL_S: Final = 60.0  # the interval at which a worker checks the docs
ASK_AGAIN_MS: Final = 50_000  # the minimum time between questions, however many workers ask
UNANSWERED_MAX: Final = 4  # after so many unanswered questions, the current code counts as gone
SEEN_MAX: Final = 20  # how many digests a doc lists
_DIGEST_BYTES: Final = 8
_EMPTY_DIGEST: Final = ""  # the digest of a function without a schedule and without limits


class SeenCode(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The value of a function's doc: the digests of the code versions that workers have run."""

    seen: tuple[str, ...]
    """The last ``SEEN_MAX`` digests, in the order in which they first appeared."""
    current: str
    """The digest of the code that may store the schedule and the limits."""
    unanswered: int = 0
    """How often workers with older code have asked since a worker with the current code last answered."""
    asked_at: int = 0
    """When the last of these questions was asked, in ms since the epoch."""

    def after_check(self, digest: str, now_ms: int) -> "SeenCode":
        """Return the new value of the doc after a worker with the digest ``digest`` has checked it."""
        seen = self.seen if digest in self.seen else (*self.seen, digest)[-SEEN_MAX:]
        is_newer = self.current not in seen or seen.index(digest) > seen.index(self.current)
        if is_newer or (digest != self.current and self.unanswered >= UNANSWERED_MAX):
            return SeenCode(seen=seen, current=digest)
        if digest == self.current:
            return replace(self, unanswered=0, asked_at=0)
        if now_ms < self.asked_at + ASK_AGAIN_MS:
            return self
        return replace(self, unanswered=self.unanswered + 1, asked_at=now_ms)


def digest_of(function: "JobFunction[..., Any]") -> str:
    """Return a digest of the schedule and the limits that the code sets for a function."""
    limits, schedule = limits_of(function), schedule_in_code(function)
    if not limits and schedule is None:
        return _EMPTY_DIGEST
    text = msgspec.json.encode((limits, schedule), order="sorted")
    return blake2b(text, digest_size=_DIGEST_BYTES).hexdigest()


async def update_current_versions(
    client: AsyncClient, functions: Iterable["JobFunction[..., Any]"]
) -> list["JobFunction[..., Any]"]:
    """Return the functions for which this worker's code is the current one, and update their docs."""
    functions = list(functions)
    for _ in range(TRIES_MAX):
        try:
            current_functions, change = await _plan_updates(client, functions)
            if change.doc_inserts or change.doc_changes:
                await client.modify(doc_inserts=change.doc_inserts, doc_changes=change.doc_changes)
        except DependencyError:  # another worker was faster
            await asyncio.sleep(RETRY_PAUSE_S)
        except Denied:
            # Without rights on the schedules, the worker cannot find out which code is the newest. It acts as current,
            # because otherwise its limits might never be stored.
            return functions
        else:
            return current_functions
    return []  # the next periodic check tries again


async def _plan_updates(
    client: AsyncClient, functions: list["JobFunction[..., Any]"]
) -> tuple[list["JobFunction[..., Any]"], Modification]:
    """Read the docs. Return the functions for which this code is current, and the updates for the docs."""
    now_ms = await client.time()
    docs = await _read_docs(client, functions)
    current_functions, inserts, changes = [], [], []
    for function in functions:
        digest, id_ = digest_of(function), function.schedule_id()
        doc = docs.get(id_)
        # A function that has never had a schedule or limits needs no doc.
        if doc is None and digest == _EMPTY_DIGEST:
            current_functions.append(function)
            continue
        before = _decode_doc(doc)
        after = before.after_check(digest, now_ms)
        if after.current == digest:
            current_functions.append(function)
        if after == before:
            continue
        value = msgspec.to_builtins(after)
        if doc is None:
            namespace = schedules_queue(function.app.path)
            inserts.append(DocInsert(namespace, key=id_, value=value, id=id_))
        else:
            changes.append(doc.change(value=value))
    return current_functions, Modification(doc_inserts=inserts, doc_changes=changes)


def _decode_doc(doc: Doc | None) -> SeenCode:
    """Decode a doc. A missing or invalid doc means that the earlier code had no schedule and no limits."""
    with suppress(msgspec.ValidationError):  # other programs can write there
        if doc is not None:
            return msgspec.convert(doc.value, SeenCode)
    return SeenCode(seen=(_EMPTY_DIGEST,), current=_EMPTY_DIGEST)


async def _read_docs(
    client: AsyncClient, functions: list["JobFunction[..., Any]"]
) -> dict[str, Doc]:
    ids_by_namespace: dict[str, list[str]] = {}
    for function in functions:
        namespace = schedules_queue(function.app.path)
        ids_by_namespace.setdefault(namespace, []).append(function.schedule_id())
    return {
        doc.id: doc
        for namespace, ids in ids_by_namespace.items()
        for doc in await client.docs(namespace, id=ids, limit=len(ids))
    }

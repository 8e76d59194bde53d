"""Decide which version of a declaration is *current*, so that its workers may store it. Pure.

A version is a digest of what the code declares about a function or a shared limit. Its record lists the versions from
the oldest to the newest. A version becomes current:

1. At once, if it is new. So do the other declarations of that worker, even if older code had the same.
2. When the current version has stopped, and no newer one runs (``live_code``). A worker does this only once against the
   same code, because code that has returned before is probably only restarting, or scaled to zero.
3. If it is newer than the current version, once its worker has run it for a while. So a crash loop changes nothing.
4. After ``MAX_MISSED_PROBES``. A worker *probes* by incrementing a counter, which workers of the current version reset.
   That is the slow way: for code that has returned, and for code that is not announced, such as that of raftq 0.2.
"""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

import msgspec
from msgspec.structs import replace

# The minimum time between two probes for a function, across all workers.
PROBE_INTERVAL_MS: Final = 50_000
# After this many unanswered probes, workers assume that the current code no longer runs, and the older code takes over.
MAX_MISSED_PROBES: Final = 4
# Older code that is not announced has stopped if it has not probed for this long.
UNANNOUNCED_GONE_MS: Final = 180_000
# How many code versions, each identified by a digest, a function's record remembers.
MAX_SEEN: Final = 20
# The digest of a job function that has only default options, no schedule and no limits.
EMPTY_DIGEST: Final = ""


@dataclass(frozen=True, kw_only=True, slots=True)
class Check:
    """What a worker knows when it compares one of its declarations with the record."""

    digest: str
    now_ms: int
    running: Collection[str] = ()
    """The other digests that running workers have announced."""
    is_announced: bool = True
    is_new_release: bool = False
    is_steady: bool = True
    runs_function: bool = True
    """False if the worker only declares the function for another pool."""
    has_current_returned: bool = False


class CodeVersions(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The digests of the code versions that workers have run."""

    seen: tuple[str, ...]
    """The last ``MAX_SEEN`` digests, the newest last."""
    current: str
    """The digest of the current code version. Only workers with this version may store the schedule and limits."""
    missed_probes: int = 0
    """How often workers with older code have probed for the current code without an answer."""
    probed_at: int = 0
    """The time of the last probe, in ms since the epoch."""
    announced_probe_at: int = 0
    """The time of the last probe by announced code. Any other probe reveals code that is not announced."""
    announced: str | None = None
    """Equals ``current`` if that code is announced. A flag would not do: raftq 0.2 keeps it when it takes over."""
    unannounced_at: int = 0
    """When other code that is not announced was last known to run; 0 once that is ``UNANNOUNCED_GONE_MS`` ago."""

    def after(self, check: Check) -> "CodeVersions":
        """Return the versions after a worker's check."""
        if check.digest == self.current:
            is_unannounced = self.probed_at > self.announced_probe_at
            return _current(
                check, self.seen, self.probed_at if is_unannounced else self.unannounced_at
            )
        if check.is_new_release or check.digest not in self.seen:
            others = [digest for digest in self.seen if digest != check.digest]
            return self._replaced(check, (*others, check.digest)[-MAX_SEEN:])
        if self._yields_to(check):
            return self._replaced(check, self.seen)
        can_wait = self.current in check.running or not check.runs_function
        return (
            self if can_wait and self._is_announced and check.is_announced else self._probed(check)
        )

    def _probed(self, check: Check) -> "CodeVersions":
        if self.missed_probes >= MAX_MISSED_PROBES:
            return _current(check, self.seen, unannounced_at=0)
        if check.now_ms < self.probed_at + PROBE_INTERVAL_MS:
            return self
        probed = replace(self, missed_probes=self.missed_probes + 1, probed_at=check.now_ms)
        return replace(probed, announced_probe_at=check.now_ms) if check.is_announced else probed

    @property
    def _is_announced(self) -> bool:
        return self.announced == self.current

    def _yields_to(self, check: Check) -> bool:
        """Return whether the current version makes way for a known one without any probes."""
        newer = self.seen[self.seen.index(check.digest) + 1 :]
        is_older = self.current in newer
        if not self._is_announced:
            return not is_older
        if any(digest in check.running for digest in newer):
            return False
        has_stopped = self.current not in check.running and not check.has_current_returned
        return has_stopped or (not is_older and check.is_steady and check.runs_function)

    def _replaced(self, check: Check, seen: tuple[str, ...]) -> "CodeVersions":
        # Without limits and topics, the old version needs nothing that the new one could remove.
        is_watched = self._is_announced or self.current == EMPTY_DIGEST
        return _current(check, seen, self.unannounced_at if is_watched else check.now_ms)


def _current(check: Check, seen: tuple[str, ...], unannounced_at: int) -> CodeVersions:
    """Return the versions in which the worker's code is current, and no probe is unanswered."""
    is_recent = check.now_ms < unannounced_at + UNANNOUNCED_GONE_MS
    return CodeVersions(
        seen=seen,
        current=check.digest,
        announced=check.digest if check.is_announced else None,
        unannounced_at=unannounced_at if is_recent else 0,
    )


NO_VERSIONS: Final = CodeVersions(seen=(EMPTY_DIGEST,), current=EMPTY_DIGEST)

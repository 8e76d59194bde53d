"""Limits that the clients of a node share, so that no client can take everything.

The *owner* of a connection, a waiting claim and so on is the name of its client's token. A node without tokens cannot
tell its clients apart: there the owner is "", and only the limit itself counts. ``docs/security.md`` lists what is shared.
"""

import asyncio
from collections import defaultdict
from typing import Final

from raftq_cluster.core.outcomes import Refused
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.refusals import refusal_of
from raftq_cluster.service.slow_requests import Turns

NO_TOKEN: Final = ""  # the owner of everything on a node without tokens
MOST: Final = (7, 8)  # 7/8: an owner's share of what normal clients may use heavily
HALF: Final = (1, 2)  # 1/2: an owner's share of what normal clients rarely hold much of
MAX_UNAUTHENTICATED_BYTES: Final = 16 * 2**20  # total size of requests from clients without a token
# Slow queries that one owner can run at the same time. Each can block the event loop for some milliseconds.
LONG_READS_AT_ONCE: Final = 4


class SharedLimit:
    """A limit on what the clients of a node hold at the same time.

    One owner can have the fraction ``share`` of what the others leave. So something is left for the next owner.
    The exception is an owner that holds nothing: it can take whatever is free, so that its first request always has a
    chance.

    Args:
        name: the name of the limit, for errors.
        total: what all owners can hold together.
        what: the beginning of the error: "too many connections".
        share: numerator and denominator.
    """

    __slots__ = ("_by_owner", "_share", "_what", "name", "taken", "total")

    def __init__(self, name: str, total: int, what: str, share: tuple[int, int] = MOST) -> None:
        self.name = name
        self.total = total
        self.taken = 0
        """The amount that all owners hold together."""
        self._what = what
        self._share = share
        self._by_owner: dict[str, int] = {}

    def share_of(self, owner: str) -> int:
        """Return how much an owner can hold at the moment."""
        held = self._by_owner.get(owner, 0)
        left_by_others = self.total - self.taken + held
        if not owner or not held:  # the owner is NO_TOKEN, or holds nothing
            return left_by_others
        numerator, denominator = self._share
        return left_by_others * numerator // denominator

    def has_room(self, owner: str) -> bool:
        """Return whether an owner may go on: it holds less than its share, or nothing (even if no room is left)."""
        held = self._by_owner.get(owner) if self.taken else None  # skips a needless lookup
        return not held or held < self.share_of(owner)

    def take(self, owner: str, amount: int = 1) -> Refused | None:
        """Add to what an owner holds and return None. If that would exceed its share, return a refusal instead."""
        if self._by_owner.get(owner, 0) + amount > self.share_of(owner):
            return self.refusal(owner)
        self.count(owner, amount)
        return None

    def count(self, owner: str, amount: int) -> None:
        """Add ``amount``, which may be negative, to what an owner holds, without checking the limit."""
        self.taken += amount
        held = self._by_owner.get(owner, 0) + amount
        if held:
            self._by_owner[owner] = held
        else:
            self._by_owner.pop(owner, None)

    def give_back(self, owner: str, amount: int = 1) -> None:
        """Subtract ``amount`` from what an owner holds."""
        self.count(owner, -amount)

    def refusal(self, owner: str) -> Refused:
        """Return the ``too_busy`` refusal for an owner that has reached its share."""
        share = self.share_of(owner)
        detail = f"{self._what}: the limit {self.name} is {self.total}"
        if owner and self._by_owner.get(owner):
            detail += (
                f", and the token {owner} can take {share} of it: let some end first, or give your programs "
                "tokens with different names"
            )
            return Refused("too_busy", detail, limit_name=self.name, limit=share)
        return Refused("too_busy", detail, limit_name=self.name, limit=self.total)


class Holding:
    """The amount of a shared limit that one connection or request holds."""

    __slots__ = ("_limit", "amount", "owner")

    def __init__(self, limit: SharedLimit, owner: str) -> None:
        self._limit = limit
        self.owner = owner
        self.amount = 0

    def resize(self, amount: int) -> Refused | None:
        """Change the amount held. If there is no room for an increase, keep the old amount and return a refusal."""
        if amount > self.amount:
            refused = self._limit.take(self.owner, amount - self.amount)
            if refused is not None:
                return refused
            self.amount = amount
        else:
            self.set(amount)
        return None

    def grow(self, more: int) -> None:
        """Increase the amount held by ``more``.

        Raises:
            Refusal: ``too_busy``: there is no room.
        """
        refused = self.resize(self.amount + more)
        if refused is not None:
            raise refusal_of(refused)

    def set(self, amount: int) -> None:
        """Change the amount held, without checking the limit."""
        if amount != self.amount:
            self._limit.count(self.owner, amount - self.amount)
            self.amount = amount

    def transfer_to(self, owner: str) -> None:
        """Transfer the amount held to another owner."""
        amount = self.amount
        self.release()
        self.owner = owner
        self.set(amount)

    def release(self) -> None:
        """Release the whole amount. Idempotent."""
        self.set(0)


class Shares:
    """The shared limits of one node. The limits on connections are not here, because each server has its own."""

    def __init__(self, limits: Limits) -> None:
        self.waiters = SharedLimit(
            "max_waiters", limits.max_waiters, "too many claims wait at this node"
        )
        # Requests that wait for one task to change. They are counted apart from the claims, with the same limit.
        self.watches = SharedLimit(
            "max_waiters", limits.max_waiters, "too many requests wait at this node"
        )
        self.readers = SharedLimit(
            "max_readers", limits.max_readers, "too many clients read events at this node"
        )
        self.received = SharedLimit(
            "max_receiving_bytes",
            limits.max_receiving_bytes,
            "the node is receiving too many requests",
        )
        self.received_unauthenticated = SharedLimit(
            "max_receiving_bytes",
            min(MAX_UNAUTHENTICATED_BYTES, limits.max_receiving_bytes),
            "the node is receiving too many requests without a token",
        )
        self.unread = SharedLimit(
            "max_sending_bytes",
            limits.max_sending_bytes,
            "too many answers have not been read yet",
            HALF,
        )
        self.exports = SharedLimit("max_exports", limits.max_exports, "other exports are running")
        self.long_reads: dict[str, asyncio.Semaphore] = defaultdict(
            lambda: asyncio.Semaphore(LONG_READS_AT_ONCE)
        )
        """For each owner, the semaphore that limits its slow queries."""
        self.turns = Turns()
        """Lets one slow query or dry run start in each iteration of the event loop."""
        self.change_turns = Turns()
        """The same for modifications with many parts, and for long batches of the text protocol."""

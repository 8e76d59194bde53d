"""Per-tenant quotas on the resources of a node, so that one client does not exhaust them by accident.

A *tenant* is the name of a client's token. Resources such as connections and waiting claims are charged to their
client's tenant. A node without tokens cannot tell its clients apart, so the tenant is always "", and only the total
limit applies. ``docs/reference/security.md`` lists the quotas.

An operator is a client whose token has all permissions. An operator's tenant name begins with ``UNLIMITED``. The last
part of each limit is reserved for operators, so that they can still reach a node that tenants have exhausted.
"""

import asyncio
from collections import defaultdict
from typing import Any, Final

from raftq_cluster.core.operations import UNLIMITED
from raftq_cluster.core.outcomes import Refused
from raftq_cluster.net.anonymous_budget import AnonymousBudget
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.lru import Lru
from raftq_cluster.service.quotas.slow_requests import FairScheduler, ThreadScheduler
from raftq_cluster.service.refusals import refusal_of

# The tenant name that all clients share if the node does not use access tokens.
NO_TOKEN: Final = ""
RESERVE_DIVISOR: Final = 64  # 1/64 of each limit is reserved for operators
# The fraction of the available capacity that one tenant may take, as (numerator, denominator). ``MOST`` is for
# resources that normal clients use heavily, and ``HALF`` for resources that they use little.
MOST: Final = (7, 8)
HALF: Final = (1, 2)
MAX_AUDIT_LINE_CHARS: Final = 2**20  # of all audit lines whose repeats are counted
# The memory limit for all requests of clients without a token. The same limit applies to their responses.
MAX_UNAUTHENTICATED_BYTES: Final = 16 * 2**20
# Slow queries that one tenant can run at the same time. Each can block the event loop for some milliseconds.
MAX_SLOW_READS: Final = 4
# The most memory for ``Quotas.read_journals``, the cache of partly read workflow journals.
MAX_READ_JOURNAL_BYTES: Final = 16 * 2**20


class Quota:
    """A limit on a resource that the tenants of a node share.

    A tenant can use only ``fraction`` of the capacity that the other tenants have left, so some always remains for the
    next tenant. A tenant that holds nothing yet may take all free capacity, so that the fraction never blocks its first
    request.

    Args:
        name: the name of the limit, for errors.
        total: what all tenants can hold together.
        what: the beginning of the error: "too many connections".
        fraction: numerator and denominator.
    """

    __slots__ = ("_by_tenant", "_fraction", "_what", "name", "total", "used")

    def __init__(self, name: str, total: int, what: str, fraction: tuple[int, int] = MOST) -> None:
        self.name = name
        self.total = total
        self.used = 0
        """The amount that all tenants hold together."""
        self._what = what
        self._fraction = fraction
        self._by_tenant: dict[str, int] = {}

    def limit_for(self, tenant: str) -> int:
        """Return how much a tenant can hold at the moment."""
        held = self._by_tenant.get(tenant, 0)
        left_by_others = self.total - self.used + held
        if not tenant:
            return left_by_others
        if not tenant.startswith(UNLIMITED):
            left_by_others = max(0, left_by_others - self.total // RESERVE_DIVISOR)
        numerator, denominator = self._fraction
        return left_by_others * numerator // denominator if held else left_by_others

    def has_capacity(self, tenant: str) -> bool:
        """Return whether a tenant is below its limit. Always return True if the tenant uses none of the resource."""
        # Skip the lookup if no tenant holds anything.
        held = self._by_tenant.get(tenant) if self.used else None
        return not held or held < self.limit_for(tenant)

    def acquire(self, tenant: str, amount: int = 1) -> Refused | None:
        """Add to what a tenant holds and return None. If that would exceed its limit, return a refusal instead."""
        if self._by_tenant.get(tenant, 0) + amount > self.limit_for(tenant):
            return self.refusal(tenant)
        self.count(tenant, amount)
        return None

    def count(self, tenant: str, amount: int) -> None:
        """Add ``amount``, which may be negative, to what a tenant holds, without checking the limit."""
        self.used += amount
        held = self._by_tenant.get(tenant, 0) + amount
        if held:
            self._by_tenant[tenant] = held
        else:
            self._by_tenant.pop(tenant, None)

    def release(self, tenant: str, amount: int = 1) -> None:
        """Subtract ``amount`` from what a tenant holds."""
        self.count(tenant, -amount)

    def refusal(self, tenant: str) -> Refused:
        """Return the ``too_busy`` refusal for a tenant that has reached its limit."""
        limit = self.limit_for(tenant)
        detail = f"{self._what}: the limit {self.name} is {self.total}"
        if tenant and self._by_tenant.get(tenant):
            detail += (
                f", and the token {tenant.removeprefix(UNLIMITED)} can take {limit} of it:"
                " wait for some to finish, or give your services tokens with different names"
            )
            return Refused("too_busy", detail, limit_name=self.name, limit=limit)
        return Refused("too_busy", detail, limit_name=self.name, limit=self.total)


class Reservation:
    """The part of a quota that one connection or request holds."""

    __slots__ = ("_limit", "amount", "tenant")

    def __init__(self, limit: Quota, tenant: str) -> None:
        self._limit = limit
        self.tenant = tenant
        self.amount = 0

    def resize(self, amount: int) -> Refused | None:
        """Change the amount held. If an increase exceeds the quota, keep the old amount and return a refusal."""
        if amount > self.amount:
            refused = self._limit.acquire(self.tenant, amount - self.amount)
            if refused is not None:
                return refused
            self.amount = amount
        else:
            self.set(amount)
        return None

    def grow(self, more: int) -> None:
        """Increase the amount held by ``more``.

        Raises:
            Refusal: ``too_busy``: the quota is exceeded.
        """
        refused = self.resize(self.amount + more)
        if refused is not None:
            raise refusal_of(refused)

    def set(self, amount: int) -> None:
        """Change the amount held, without checking the limit."""
        if amount != self.amount:
            self._limit.count(self.tenant, amount - self.amount)
            self.amount = amount

    def transfer_to(self, limit: Quota, tenant: str) -> None:
        """Transfer the amount held to another quota or tenant."""
        amount = self.amount
        self.release()
        self._limit = limit
        self.tenant = tenant
        self.set(amount)

    def release(self) -> None:
        """Release the whole amount. Idempotent."""
        if self.amount:
            self.set(0)


class Quotas:
    """The quotas of one node. The limits on connections are not here, because each server has its own."""

    def __init__(self, limits: Limits) -> None:
        self.waiters = Quota("max_waiters", limits.max_waiters, "too many claims wait at this node")
        # For requests that wait for a task to change. It has the same limit as ``waiters``, but its own count.
        self.watches = Quota(
            "max_waiters", limits.max_waiters, "too many requests wait at this node"
        )
        self.readers = Quota(
            "max_readers", limits.max_readers, "too many clients read events at this node"
        )
        self.received = Quota(
            "max_receiving_bytes",
            limits.max_receiving_bytes,
            "the node is receiving too many requests",
        )
        self.received_unauthenticated = Quota(
            "max_receiving_bytes",
            min(MAX_UNAUTHENTICATED_BYTES, limits.max_receiving_bytes),
            "the node is receiving too many requests without a token",
        )
        self.unread = Quota(
            "max_sending_bytes",
            limits.max_sending_bytes,
            "too many responses have not been read yet",
            HALF,
        )
        self.unread_unauthenticated = Quota(
            "max_sending_bytes",
            min(MAX_UNAUTHENTICATED_BYTES, limits.max_sending_bytes),
            "too many responses without a token have not been read yet",
        )
        self.anonymous_budget = AnonymousBudget()
        """Limits the total CPU time that connections without a token may use, across all client ports."""
        self.exports = Quota("max_exports", limits.max_exports, "other exports are running")
        self.slow_reads: dict[str, asyncio.Semaphore] = defaultdict(
            lambda: asyncio.Semaphore(MAX_SLOW_READS)
        )
        """For each tenant, the semaphore that limits its slow queries."""
        self.long_journals: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        """For each tenant, a lock that lets only one request at a time load a long journal into memory."""
        self.journal_watches: dict[tuple[str, str, str], Any] = {}
        """Journal readers by tenant, function and workflow id, shared by requests that await a signal's outcome."""
        self.read_journals = Lru[tuple[str, str, str], Any](MAX_READ_JOURNAL_BYTES)
        """How far each stopped journal reader has read, so that the next reader of that workflow can resume there."""
        self.audit_lines = Lru[str, tuple[float, int]](MAX_AUDIT_LINE_CHARS)  # see ``audit``
        self.read_scheduler = FairScheduler()
        """Lets one slow query or dry run start in each iteration of the event loop."""
        self.write_scheduler = FairScheduler()
        """Lets one large modification, or one long batch of text protocol commands, start per event loop iteration."""
        self.thread_scheduler = ThreadScheduler()
        """Runs slow work in threads, such as decoding large messages and long workflow journals."""

    def received_by(self, tenant: str | None) -> Quota:
        """Return the quota for the requests of a connection. ``tenant`` is None while it is unauthenticated."""
        return self.received_unauthenticated if tenant is None else self.received

    def unread_by(self, tenant: str | None) -> Quota:
        """Return the quota for the responses of a connection. ``tenant`` is None while it is unauthenticated."""
        return self.unread_unauthenticated if tenant is None else self.unread

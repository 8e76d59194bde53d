"""The admission path, which every request of every protocol takes to the service.

1. *Authenticate* the token (:meth:`AdmissionControl.admit`).
2. *Charge* the connection to the token's quota (the same call).
3. *Bound* the request before it is decoded: its size, its memory and its CPU time (:class:`RequestBody`).
4. *Authorize*: step 1 returns the service restricted to the token's permissions, and protocol code has no access to the
   unrestricted service.

In the text protocol, only parsing reveals where a request ends. So a text connection applies step 3 to its whole input
stream, not to each request.

An anonymous request, such as a health check or a sign-in, uses no memory that clients with tokens need. Its body is
small, and ``connection_limits`` bounds the number of anonymous connections. Their CPU time comes from one budget
(``net.anonymous_budget``).
"""

from collections.abc import Callable
from typing import Final, TypeAlias

from raftq_cluster.core.outcomes import Refused
from raftq_cluster.service.access.authentication import Authenticator, TokenSession, Unauthenticated
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.quotas.tenants import Quotas, Reservation
from raftq_cluster.service.refusals import over_limit, refusal_of

# The body limit for requests without a token. It is large enough for a sign-in with a long refresh token.
MAX_ANONYMOUS_BODY_BYTES: Final = 16 * 2**10
# A body above this size can take milliseconds to decode, so clients take turns to have such bodies decoded.
LARGE_BODY_BYTES: Final = 32 * 2**10

Charge: TypeAlias = Callable[[str], Refused | None]
"""Assigns a connection to a tenant. Returns a refusal if that tenant has too many connections."""


class AdmissionControl:
    """Authenticates the requests of one server, and enforces their quotas and size limits."""

    def __init__(self, authenticator: Authenticator) -> None:
        self.is_open: Final = authenticator.is_open
        """Whether clients need no token."""
        self.anonymous: Final[ServiceApi] = Unauthenticated(authenticator.service)
        """The service for requests that are not authenticated. It refuses everything, also on a node without tokens."""
        self.quotas: Final[Quotas] = authenticator.service.quotas
        self._authenticator = authenticator

    def admit(self, secret: str, charge: Charge) -> TokenSession:
        """Authenticate a token, and return a session whose service has the token's permissions.

        ``charge`` is called to count the connection against the token's connection quota.

        Raises:
            Refusal: ``unauthenticated`` if the token is not accepted, ``too_busy`` if it has too many connections, or
                ``unavailable`` if its issuer has not responded yet.
        """
        admission = self._authenticator.admit(secret)
        if not self.is_open and (refused := charge(admission.service.tenant)) is not None:
            raise refusal_of(refused)
        return admission

    def new_body(
        self, service: ServiceApi, memory: Reservation, *, may_be_large: bool = False
    ) -> "RequestBody":
        """Return a buffer for a request's body, with the size limit that applies to the client.

        ``service`` comes from :meth:`admit`, or is :attr:`anonymous` for a public route, such as a health check.

        Only a caller that decodes a large body in a thread (``protocol.large_values``) may pass ``may_be_large``.
        """
        if service is self.anonymous:
            return RequestBody("max_anonymous_body_bytes", MAX_ANONYMOUS_BODY_BYTES, None)
        limits = service.limits
        if not may_be_large and limits.max_envelope_bytes < limits.max_body_bytes:
            return RequestBody("max_envelope_bytes", limits.max_envelope_bytes, memory)
        return RequestBody("max_body_bytes", limits.max_body_bytes, memory)

    async def wait_to_decode(self, service: ServiceApi, body: bytes) -> None:
        """Wait until it is this client's turn to decode a large body. A small body does not wait."""
        if len(body) > LARGE_BODY_BYTES:
            await self.quotas.write_scheduler.wait_for_slot(service.tenant)


class RequestBody:
    """Collects the body of one request within a size limit.

    The argument ``memory`` is a reservation that grows by the body's size. The caller must release that reservation.
    """

    __slots__ = ("_charged_bytes", "_data", "_limit_name", "_max_bytes", "_memory")

    def __init__(self, limit_name: str, max_bytes: int, memory: Reservation | None) -> None:
        self._limit_name = limit_name
        self._max_bytes = max_bytes
        self._memory = memory
        self._charged_bytes = 0
        self._data = bytearray()

    def __bytes__(self) -> bytes:
        return bytes(self._data)

    def check_size(self, size_bytes: int) -> None:
        """Check a body's size. If it exceeds the limit, raise a ``Refusal`` with the code ``too_large``."""
        if size_bytes > self._max_bytes:
            raise over_limit("too_large", "the body is too long", self._limit_name, self._max_bytes)

    def reserve(self, size_bytes: int) -> None:
        """Reserve memory for a body of this total size.

        Raises:
            Refusal: ``too_large`` if the size exceeds the limit, or ``too_busy`` if the client's token has used up its
                quota of request memory.
        """
        self.check_size(size_bytes)
        if self._memory is not None and size_bytes > self._charged_bytes:
            self._memory.grow(size_bytes - self._charged_bytes)
            self._charged_bytes = size_bytes

    def append(self, chunk: bytes) -> None:
        """Add a chunk. Raises the same errors as :meth:`reserve`."""
        self.reserve(len(self._data) + len(chunk))
        self._data += chunk

"""Look up the permissions of a token, and return the service restricted to these permissions.

Without a tokens file, every client gets the unrestricted service. With a tokens file, an invalid token is refused, and
a client that sends no token gets an object that refuses every request (:class:`Unauthenticated`).
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from msgspec import Struct

from raftq.wire.tokens import ALL_PERMISSIONS, TokenReply
from raftq_cluster.auth import sign_in
from raftq_cluster.auth.issuer import ProviderUnavailableError
from raftq_cluster.auth.sign_in import Provider, SignedIn, SignInRequest
from raftq_cluster.auth.signed_tokens import TokenRefusedError
from raftq_cluster.auth.store import TokenStore
from raftq_cluster.auth.tokens import Principal, grant_texts
from raftq_cluster.core import permissions
from raftq_cluster.core.operations import Claim
from raftq_cluster.core.outcomes import Refused
from raftq_cluster.core.permissions import EVERYWHERE
from raftq_cluster.service.access.authorization import (
    TOKEN_REMOVED,
    UNAUTHENTICATED,
    AuthorizedService,
    AuthorizedWaits,
)
from raftq_cluster.service.access.permissions import refusal as permission_refusal
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.quotas.tenants import NO_TOKEN
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.service import Service

_MISSING_DETAIL: Final = "this node requires a token, and none was given"
_UNKNOWN_DETAIL: Final = "this token is not known"


class TokenSession(Struct, frozen=True):
    """A view of the service that is limited to one token's permissions.

    The session is valid until ``Authenticator.generation`` changes.
    """

    service: ServiceApi
    digest: str  # the hash of the token, by which its permissions are looked up again
    generation: int  # ``Authenticator.generation`` when the permissions were looked up


class Authenticator:
    """Checks clients' tokens, and gives each client a view of the service that has its token's permissions.

    Args:
        service: the service with all permissions.
        tokens: the tokens file. If it is None, every client has all permissions.
        any_host: accept any ``Host`` header if there are no tokens; see ``servers/http/admission``.
        restricted: the factory for the per-token views. It takes the same arguments as :class:`AuthorizedService`. A
            node with a policy agent passes a factory that creates a ``PolicyService``.
    """

    def __init__(
        self,
        service: Service,
        tokens: TokenStore | None = None,
        *,
        any_host: bool = False,
        restricted: Callable[..., AuthorizedService] = AuthorizedService,
    ) -> None:
        self.service = service
        self.any_host = any_host
        self.is_open = tokens is None
        """Whether clients need no token."""
        self.without_token: ServiceApi = service if tokens is None else Unauthenticated(service)
        """The service for clients that have sent no token."""
        self.refused = 0
        """How many tokens were invalid."""
        self._tokens = tokens
        self._restricted = restricted
        self._waits = AuthorizedWaits(service, tokens)
        # A cache of sessions, keyed by the hash of their token.
        self._sessions: dict[str, TokenSession] = {}
        if tokens is not None:
            tokens.signed.requires_grant = restricted is AuthorizedService
            service.enable_quotas(tokens.caps)
            tokens.on_change(self._recheck)

    @property
    def generation(self) -> int:
        """A number that grows when the tokens file changes or a signed token expires.

        If a session has an older number, pass the session to :meth:`refresh`.
        """
        return 0 if self._tokens is None else self._tokens.generation

    def admit(self, secret: str) -> TokenSession:
        """Return the service with the permissions of a token. If clients need no token, any secret is accepted.

        Raises:
            Refusal: ``unauthenticated`` if ``secret`` is not a valid token; ``unavailable`` if the token's issuer has
                not responded yet.
        """
        if self._tokens is None:
            return TokenSession(self.service, "", 0)
        with self._token_errors_as_refusals():
            identity = self._tokens.identify(secret)
        if identity is None:
            self.refused += 1
            raise Refusal(UNAUTHENTICATED, _UNKNOWN_DETAIL if secret else _MISSING_DETAIL)
        digest, principal = identity
        session = self._sessions.get(digest)
        if session is None or session.generation != self._tokens.generation:
            session = self._sessions[digest] = self._new_session(principal, digest)
        return session

    def refresh(self, session: TokenSession) -> TokenSession | None:
        """Return a session with the token's present permissions, or None if the token was removed."""
        tokens = self._tokens
        if tokens is None or session.generation == tokens.generation:
            return session
        principal = tokens.find(session.digest)
        if principal is None:
            return None
        return self._new_session(principal, session.digest)

    def _new_session(self, principal: Principal, digest: str) -> TokenSession:
        service = self._restricted(self.service, principal, digest=digest, waits=self._waits)
        return TokenSession(service, digest, self.generation)

    def providers(self) -> list[Provider]:
        """Return the identity providers that people can use to sign in on the dashboard."""
        return [] if self._tokens is None else sign_in.providers(self._tokens.signed)

    async def sign_in(self, request: SignInRequest, address: str) -> SignedIn:
        """Get a token from the identity provider for a person who signs in on the dashboard from ``address``.

        Raises:
            Refusal: ``unauthenticated`` if the sign-in is refused; ``unavailable`` if the provider does not respond;
                ``not_found`` if this node does not use tokens.
        """
        if self._tokens is None:
            raise Refusal("not_found", "clients of this node need no token")
        with self._token_errors_as_refusals():
            return await sign_in.sign_in(self._tokens.signed, request, address)

    @contextmanager
    def _token_errors_as_refusals(self) -> Iterator[None]:
        try:
            yield
        except ProviderUnavailableError as error:
            raise Refusal("unavailable", str(error)) from None
        except TokenRefusedError as error:
            self.refused += 1
            raise Refusal(UNAUTHENTICATED, str(error)) from None

    def _recheck(self) -> None:
        """After the tokens change, clear the session cache, and end waiting requests that are no longer permitted."""
        assert self._tokens is not None
        self.service.enable_quotas(self._tokens.caps)
        self._sessions.clear()
        self._waits.recheck(self._refusal_for_claim)

    def _refusal_for_claim(self, digest: str, claim: Claim) -> Refused | None:
        assert self._tokens is not None
        principal = self._tokens.find(digest)
        if principal is None:
            return TOKEN_REMOVED
        # On a node with a policy agent, a claim may be allowed by the agent instead of by the token's own grants. So do
        # not refuse the claim here. ``PolicyService`` rechecks its waiting claims itself.
        has_agent = self._restricted is not AuthorizedService
        return None if has_agent else permission_refusal(principal.grants, claim)


class Unauthenticated(AuthorizedService):
    """Refuses everything, for clients that have sent no token."""

    def __init__(self, service: Service) -> None:
        super().__init__(service, Principal(NO_TOKEN, ()))
        # Never forward requests to other shards. They would treat this client as a valid token without permissions,
        # instead of refusing it as ``unauthenticated``.
        self.shards = None

    def token_refusal(self) -> Refused:
        return Refused(UNAUTHENTICATED, _MISSING_DETAIL)


def still_allows(
    tokens: TokenStore, tenant: str, permission: int, queue: str, *, has_agent: bool = False
) -> bool:
    """Return whether a tenant still has a permission that it had, as far as that is known without its request.

    It is unknown for the token of an issuer, whose tenant ends with that issuer in brackets. With a policy agent, it is
    known only whether the token exists.
    """
    if tenant == NO_TOKEN or tenant.endswith(")"):
        return True
    grants = tokens.grants_by_name.get(tenant)
    return grants is not None and (has_agent or permissions.allows(grants, permission, queue))


def require_metrics_access(service: ServiceApi) -> None:
    """Refuse a client that may not see the metrics, which cover the whole node.

    Raises:
        Refusal: ``forbidden`` unless the client's token has ``read`` or ``admin`` on all queues.
    """
    if isinstance(service, AuthorizedService):
        service.require_metrics_access()


def token_of(service: ServiceApi) -> TokenReply:
    """Return the name and the permissions of the token to which a service is restricted."""
    if not isinstance(service, AuthorizedService):
        return TokenReply(name="", permissions=[f"{ALL_PERMISSIONS}:{EVERYWHERE}"])
    principal = service.principal
    return TokenReply(name=principal.name, permissions=grant_texts(principal.grants))

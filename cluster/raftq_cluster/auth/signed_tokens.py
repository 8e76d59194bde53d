"""Verify tokens (JWTs) signed by a single sign-on provider (OpenID Connect), and map their claims to permissions.

To check a token, a node needs only the provider's public keys. It fetches them in the background, and keeps the old
ones while the provider does not respond. So no request waits for the provider, and valid tokens are accepted even while
it is down. Failure cases:

- *The provider rotates its keys.* The node fetches the keys at once. Until they arrive, it cannot check a token with
  the new key, so it tells the client to retry. Within ``MIN_FETCH_INTERVAL_S`` of the last fetch, it refuses the token
  instead.
- *A token expires while its client waits for a task.* The node forgets the token and ends its open requests, as if it
  had been removed from the tokens file.
- *Anyone can get an account at the provider.* So a token that matches no grant is refused, and gets no quota.
- *The provider revokes a key, or the operator changes the audience.* The node forgets the affected tokens, too.

Source: RFC 7519; RFC 8725.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from raftq_cluster.auth.issuer import (
    MIN_FETCH_INTERVAL_S,
    RSA_ALGORITHMS,
    Claims,
    Fetch,
    Issuer,
    IssuerEntry,
    ProviderUnavailableError,
    fetch_from_provider,
)
from raftq_cluster.auth.tokens import Principal

MAX_CHARS: Final = 8_000  # length limit of a signed token; a longer one fits in no HTTP header
MAX_TOKENS: Final = 10_000  # size limit of the cache of verified tokens
# Only asymmetric algorithms, because anyone who can verify a token with a symmetric key could also forge one.
ALGORITHMS: Final = (*RSA_ALGORITHMS, "ES256", "ES384", "ES512", "EdDSA")
# PyJWT's time checks are off, because ``check`` compares the times with the injected clock.
_OPTIONS: Final[Any] = {
    "require": ["exp", "aud", "iss", "sub"], "verify_exp": False, "verify_nbf": False, "verify_iat": False,
}  # fmt: skip
LEEWAY_S: Final = 10  # tolerated clock skew between the provider and this node
_CLOCK_NOTE: Final = ", by the clock of this node"


class TokenRefusedError(Exception):
    """A provider's token, or the code of a sign-in, is not valid. The message says why, without a full stop."""


class VerifiedToken(NamedTuple):
    """A verified token: its issuer's URL, its claims, its expiry time including ``LEEWAY_S``, and its key."""

    url: str
    claims: Claims
    expires_at: float
    key: Any


class SignedTokens:
    """The providers in a tokens file, and a cache of their tokens that this node has verified.

    Args:
        fetch: sends HTTP requests to a provider.
        clock: returns seconds since the epoch.
        monotonic: a clock in seconds, used to time the fetching of keys.
    """

    def __init__(
        self,
        fetch: Fetch | None = None,
        clock: Callable[[], float] = time.time,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._fetch = fetch or fetch_from_provider
        self._clock = clock
        self._monotonic = monotonic
        self.requires_grant = True
        """Whether a token must match a grant. False if a policy agent can grant permissions too."""
        self.issuers: dict[str, Issuer] = {}
        self._cache: dict[str, VerifiedToken] = {}  # by the hash of the token, the oldest first
        self._refresh_needed = asyncio.Event()

    def replace(self, entries: Sequence[IssuerEntry]) -> None:
        """Replace the providers with those in ``entries``. Providers that remain keep their fetched keys.

        Raises:
            ValueError: an entry is not valid.
        """
        issuers = {entry.url: Issuer(entry, self._fetch, self._monotonic) for entry in entries}
        if len(issuers) < len(entries):
            raise ValueError("two issuers have the same url")
        if issuers:
            _require_library()
        for url, issuer in issuers.items():
            if previous := self.issuers.get(url):
                issuer.metadata = previous.metadata
                issuer.keys = previous.keys
                issuer.fetched_at = previous.fetched_at
        self.issuers = issuers
        self._refresh_needed.set()

    def identify(self, secret: str, digest: str) -> Principal | None:
        """Verify and cache a token, and return its owner. Return None if it is not from a configured provider.

        Raises:
            ProviderUnavailableError, TokenRefusedError: as :meth:`check` does.
        """
        verified = self.check(secret)
        if verified is not None:
            self._cache[digest] = verified
            if len(self._cache) > MAX_TOKENS:
                self._evict()
        return self.find(digest)

    def _evict(self) -> None:
        """Forget the oldest token of the account that has the most, because that ends the token's waits."""
        accounts = [(token.url, str(token.claims["sub"])) for token in self._cache.values()]
        ((largest, _),) = Counter(accounts).most_common(1)
        del self._cache[list(self._cache)[accounts.index(largest)]]

    def check(self, secret: str) -> VerifiedToken | None:
        """Verify a token and return its contents. Return None if it is not from a configured provider.

        Raises:
            ProviderUnavailableError: the node does not have the key yet.
            TokenRefusedError: the token is not valid.
        """
        if not self.issuers or len(secret) > MAX_CHARS or secret.count(".") != 2:
            return None
        import jwt  # noqa: PLC0415 - optional dependency

        try:
            unverified = jwt.decode_complete(secret, options={"verify_signature": False})
            issuer = self.issuers[unverified["payload"]["iss"]]
        except (jwt.PyJWTError, KeyError, TypeError):
            return None
        key = self._key_of(issuer, unverified["header"])
        entry = issuer.entry
        try:
            claims = jwt.decode(
                secret,
                key,
                algorithms=ALGORITHMS,
                audience=entry.audiences,
                issuer=entry.url,
                options=_OPTIONS,
            )
            not_before, expires_at = int(claims.get("nbf", 0)), int(claims["exp"])
        except (jwt.PyJWTError, OverflowError, TypeError, ValueError) as error:
            raise TokenRefusedError(f"this token of {issuer.host} is not valid: {error}") from None
        now_s = int(self._clock())
        if now_s >= expires_at + LEEWAY_S:
            raise TokenRefusedError(f"this token expired {now_s - expires_at} s ago{_CLOCK_NOTE}")
        if now_s < not_before - LEEWAY_S:
            raise TokenRefusedError(
                f"this token is valid only in {not_before - now_s} s{_CLOCK_NOTE}"
            )
        principal = issuer.principal(claims)
        if self.requires_grant and not principal.grants:
            note = " (its email is not verified)" if principal.claims != claims else ""
            raise TokenRefusedError(f"no grant in the tokens file matches {principal.name}{note}")
        return VerifiedToken(entry.url, claims, expires_at + LEEWAY_S, key)

    def _key_of(self, issuer: Issuer, header: dict[str, Any]) -> Any:
        """Return the key that a token's header names. Raises as :meth:`check` does."""
        if header.get("alg") not in ALGORITHMS:
            raise TokenRefusedError(f"the algorithm of this token of {issuer.host} is not valid")
        try:
            key = issuer.key(str(header.get("kid", "")), header["alg"])
        except ProviderUnavailableError:
            self._refresh_needed.set()
            raise
        if key is None:
            raise TokenRefusedError(f"{issuer.host} does not have the key that signed this token")
        return key

    def find(self, digest: str) -> Principal | None:
        """Return the owner of a cached, valid token, with the permissions that the current tokens file grants."""
        token = self._cache.get(digest)
        if token is None or not self._is_valid(token, self._clock()):
            return None
        principal = self.issuers[token.url].principal(token.claims)
        return principal if principal.grants or not self.requires_grant else None

    def forget_invalid(self) -> bool:
        """Remove the tokens that are no longer valid from the cache, and return whether there were any."""
        now_s = self._clock()
        invalid = [
            digest for digest, token in self._cache.items() if not self._is_valid(token, now_s)
        ]
        for digest in invalid:
            del self._cache[digest]
        return bool(invalid)

    def _is_valid(self, token: VerifiedToken, now_s: float) -> bool:
        """Return whether a verified token is unexpired, and its issuer, key and audience are still accepted."""
        issuer = self.issuers.get(token.url)
        # Keys are compared by identity: ``Issuer`` keeps the object of a key that has not changed.
        if issuer is None or token.expires_at <= now_s or token.key not in issuer.keys.values():
            return False
        audience = token.claims["aud"]
        accepted = issuer.entry.audiences
        return (
            audience in accepted
            if isinstance(audience, str)
            else any(name in accepted for name in audience)
        )

    def warnings(self) -> Iterator[str]:
        """Yield a warning for each provider whose keys cannot be fetched."""
        for url, issuer in self.issuers.items():
            if issuer.failure:
                yield f"the keys of {url} cannot be read, so tokens with new keys are refused: {issuer.failure}"

    async def run(self) -> None:
        """Keep the keys fresh, until cancelled."""
        while True:
            self._refresh_needed.clear()
            due = [issuer for issuer in self.issuers.values() if issuer.is_due()]
            await asyncio.gather(*(issuer.read_keys() for issuer in due))
            with suppress(TimeoutError):
                async with asyncio.timeout(MIN_FETCH_INTERVAL_S):
                    await self._refresh_needed.wait()


def _require_library() -> None:
    try:
        import jwt  # noqa: F401, PLC0415 - optional dependency
    except ImportError:
        raise ValueError("an issuer needs pip install 'raftq[sso]'") from None

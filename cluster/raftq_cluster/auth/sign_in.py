"""Sign users of the dashboard in with their company accounts: OpenID Connect authorization code flow with PKCE.

The dashboard redirects the user to the provider, which redirects back with a code. The dashboard sends the code to any
node, and the node exchanges it for a token. The node keeps no state between these steps.

The dashboard does not do the exchange itself, because every provider would have to allow every address of the dashboard
(CORS), and the dashboard's content security policy would have to allow every provider. The browser would also hide the
reason for a failure from the dashboard.

If the dashboard's client has a secret, only the nodes know it. A stolen code is useless, because the node also requires
the PKCE verifier, which only the browser tab has. The node compares the verifier's hash with the token's nonce.

raftq uses the ID token, because that token is issued for raftq as the client. The access tokens of many providers are
opaque to everyone but the provider.

Source: OpenID Connect Core 1.0, sections 3.1 and 12; RFC 7636; RFC 9700.
"""

from base64 import urlsafe_b64encode
from hashlib import sha256
from typing import Final

import msgspec

from raftq.wire.documents import Document, Reply
from raftq_cluster.auth.issuer import Issuer, ProviderUnavailableError, decode_response
from raftq_cluster.auth.signed_tokens import (
    MAX_CHARS,
    SignedTokens,
    TokenRefusedError,
    VerifiedToken,
)

_USUAL_SCOPES: Final = ("profile", "email", "groups")


class Provider(Reply):
    """What the dashboard needs to redirect a user to a provider.

    ``authorization_endpoint`` is empty until the node has fetched the provider's metadata, or if that URL lacks TLS.
    """

    issuer: str
    authorization_endpoint: str
    parameters: dict[str, str]
    """The query parameters of every request to ``authorization_endpoint``."""
    end_session_endpoint: str
    sends_iss: bool
    """Whether the provider's authorization responses include the parameter ``iss`` (RFC 9207)."""


class SignInRequest(Document):
    """A request to sign in with an authorization code, or to renew a sign-in with a refresh token."""

    issuer: str
    code: str = ""
    code_verifier: str = ""
    redirect_uri: str = ""
    refresh_token: str = ""


class SignedIn(Reply):
    """A token that nodes accept, the name of its owner, and a refresh token if the provider issued one."""

    token: str
    name: str
    refresh_token: str = ""


class _TokenResponse(msgspec.Struct):
    id_token: str = ""
    refresh_token: str = ""
    error: str = ""
    error_description: str = ""


def providers(signed: SignedTokens) -> list[Provider]:
    """Return the providers that users can sign in with: those with a ``client_id``."""
    return [_provider(issuer) for issuer in signed.issuers.values() if issuer.entry.client_id]


def _provider(issuer: Issuer) -> Provider:
    entry, metadata = issuer.entry, issuer.metadata
    listed = [
        scope for scope in _USUAL_SCOPES if scope in (metadata.scopes_supported or _USUAL_SCOPES)
    ]
    scope = entry.scope or " ".join(["openid", *listed])  # a provider need not list all its scopes
    parameters = {"response_type": "code", "client_id": entry.client_id, "scope": scope}
    if metadata.claims_parameter_supported:  # some providers omit claims unless they are requested
        claims = dict.fromkeys([entry.name, *(rule.claim for rule in entry.grant)])
        if "email" in claims:
            claims["email_verified"] = None
        parameters["claims"] = msgspec.json.encode({"id_token": claims}).decode()
    return Provider(
        issuer=entry.url,
        authorization_endpoint=metadata.authorization_endpoint,
        parameters=parameters,
        end_session_endpoint=metadata.end_session_endpoint,
        sends_iss=metadata.authorization_response_iss_parameter_supported,
    )


async def sign_in(signed: SignedTokens, request: SignInRequest, address: str) -> SignedIn:
    """Exchange a code or a refresh token for an ID token, and verify that token. ``address`` is the client's.

    Raises:
        ProviderUnavailableError: the provider does not respond.
        TokenRefusedError: the provider refuses, or this node does not accept the token.
    """
    issuer = signed.issuers.get(request.issuer)
    if issuer is None or not issuer.entry.client_id:
        raise TokenRefusedError(f"the tokens file has no client_id for {request.issuer[:100]!r}")
    # With a secret, the client id is sent in the Authorization header. Okta refuses a request that also has it in the
    # form.
    form = {} if issuer.entry.client_secret_file else {"client_id": issuer.entry.client_id}
    if request.refresh_token:
        form |= {"grant_type": "refresh_token", "refresh_token": request.refresh_token}
    else:
        form |= {
            "grant_type": "authorization_code",
            "code": request.code,
            "code_verifier": request.code_verifier,
            "redirect_uri": request.redirect_uri,
        }
    try:
        response = decode_response(await issuer.exchange(form, address), _TokenResponse)
    except msgspec.DecodeError as error:
        raise ProviderUnavailableError(
            f"{issuer.host} sent an invalid token response: {error}"
        ) from None
    if not response.id_token:
        reason = response.error_description or response.error or "it returned no ID token"
        raise TokenRefusedError(f"{issuer.host} refuses: {reason}")
    verified = await _verify_token(signed, issuer, response.id_token)
    if request.code and verified.claims.get("nonce") != _challenge(request.code_verifier):
        raise TokenRefusedError(f"the token of {issuer.host} belongs to another sign-in")
    return SignedIn(
        token=response.id_token,
        name=issuer.principal(verified.claims).name,
        refresh_token=response.refresh_token or request.refresh_token,
    )


async def _verify_token(signed: SignedTokens, issuer: Issuer, token: str) -> VerifiedToken:
    try:
        verified = signed.check(token)
    except ProviderUnavailableError:  # unknown key: the provider may have rotated its keys
        await issuer.read_keys()
        verified = signed.check(token)
    if verified is None or verified.url != issuer.entry.url:
        raise TokenRefusedError(
            f"the token of {issuer.host} is longer than {MAX_CHARS} characters, or of another provider"
        )
    return verified


def _challenge(verifier: str) -> str:
    """Hash a code verifier (RFC 7636, section 4.2). The dashboard uses this hash as nonce, too."""
    return urlsafe_b64encode(sha256(verifier.encode()).digest()).rstrip(b"=").decode()

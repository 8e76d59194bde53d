"""An OpenID Connect provider for tests: it signs everybody in, with the claims that a test sets.

provider = SignOn()
signed = SignedTokens(provider.answer, ...)      # calls the provider without a network
with serving(provider): ...                      # serves it over HTTP at ``provider.url``
"""

import json
from base64 import b64decode, urlsafe_b64encode
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from hashlib import sha256
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from secrets import token_urlsafe
from threading import Thread
from typing import Any, Final
from urllib.parse import parse_qsl, urlencode, urlsplit

import jwt
from cryptography.hazmat.primitives.asymmetric import ec
from jwt.algorithms import ECAlgorithm

from raftq_cluster.auth.issuer import IssuerEntry

URL: Final = "https://login.example.org/realms/shop"
NOW_S: Final = 1_800_000_000
LIFE_S: Final = 60


class SignOn:
    """A provider with one signing key at a time. ``now_s`` is its clock, and ``claims`` are added to its tokens."""

    def __init__(self, now_s: float = NOW_S) -> None:
        self.url = URL
        self.now_s = now_s
        self.is_away = False
        self.about: dict[str, Any] = {}
        self.claims: dict[str, Any] = {
            "email": "ada@example.org",
            "email_verified": True,
            "groups": ["mailers"],
        }
        self.keys: list[dict[str, Any]] = []
        """The keys that it publishes after its signing key."""
        self.refuses = ""
        self.secret = ""
        """The secret that its clients must send to the token endpoint."""
        self.renewals: set[str] = set()
        """The valid refresh tokens. Each can be used once."""
        self._authorizations: dict[str, dict[str, str]] = {}  # requests, by issued code
        self.change_key("k1")

    def change_key(self, number: str) -> None:
        self.number = number
        private = ec.generate_private_key(ec.SECP256R1())
        self.key = jwt.PyJWK(ECAlgorithm.to_jwk(private, as_dict=True))

    def token(self, key: jwt.PyJWK | None = None, /, **claims: Any) -> str:
        """Sign a token. PyJWT 2.16 warns about a key that is no ``PyJWK``: see ``_warn_raw_key`` in its api_jws.py."""
        key = key or self.key
        payload = {"iss": self.url, "aud": "raftq", "sub": "17", "exp": self.now_s + LIFE_S}
        payload |= self.claims | claims
        known = {name: value for name, value in payload.items() if value is not None}
        return jwt.encode(known, key, key.algorithm_name, {"kid": self.number})

    def authorize(self, query: str) -> str:
        """Sign somebody in, and return the redirect URL."""
        asked = dict(parse_qsl(query))
        answer = {"error": "access_denied", "error_description": self.refuses}
        if not self.refuses:
            answer = {"code": f"c{len(self._authorizations)}"}
            self._authorizations[answer["code"]] = asked
        return f"{asked['redirect_uri']}?{urlencode(answer | {'state': asked['state']})}"

    def answer(self, _entry: IssuerEntry | None, url: str, form: bytes | None = None) -> bytes:
        """Return the response body for a node's request to ``url``."""
        if self.is_away:
            raise ConnectionRefusedError("nobody is there")
        answers: dict[str, Callable[[], Mapping[str, Any]]] = {
            "/.well-known/openid-configuration": self._configuration,
            "/keys": self._keys,
            "/token": lambda: self._exchange(dict(parse_qsl((form or b"").decode()))),
        }
        return json.dumps(answers[url.removeprefix(self.url)]()).encode()

    def _configuration(self) -> Mapping[str, Any]:
        return {
            "issuer": self.url,
            "jwks_uri": f"{self.url}/keys",
            "authorization_endpoint": f"{self.url}/authorize",
            "token_endpoint": f"{self.url}/token",
            "end_session_endpoint": None,
        } | self.about

    def _keys(self) -> Mapping[str, Any]:
        public = ECAlgorithm.to_jwk(self.key.key.public_key(), as_dict=True)
        return {"keys": [public | {"kid": self.number, "alg": "ES256"}, *self.keys]}

    def _exchange(self, form: dict[str, str]) -> Mapping[str, Any]:
        if form.get("client_secret", "") != self.secret:
            return {"error": "invalid_client"}
        if form["grant_type"] == "refresh_token":
            if form["refresh_token"] not in self.renewals:
                return {"error": "invalid_grant"}
            self.renewals.remove(form["refresh_token"])
            return self._tokens(aud=form["client_id"])
        asked = self._authorizations.pop(form["code"], None)
        digest = sha256(form["code_verifier"].encode()).digest()
        challenge = urlsafe_b64encode(digest).rstrip(b"=").decode()
        if asked is None or (asked["code_challenge"], asked["redirect_uri"], asked["client_id"]) != (
            challenge, form["redirect_uri"], form["client_id"]
        ):  # fmt: skip
            return {"error": "invalid_grant", "error_description": "this code is not yours"}
        return self._tokens(aud=asked["client_id"], nonce=asked["nonce"])

    def _tokens(self, **claims: str) -> Mapping[str, Any]:
        renewal = token_urlsafe()
        self.renewals.add(renewal)
        return {
            "access_token": "opaque",
            "id_token": self.token(**claims),
            "refresh_token": renewal,
        }


@contextmanager
def serving(provider: SignOn) -> Iterator[None]:
    """Serve a provider over HTTP on a free loopback port, and set its ``url``."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            place = urlsplit(self.path)
            if place.path == "/authorize":
                self.send_response(302)
                self.send_header("Location", provider.authorize(place.query))
                self.end_headers()
            else:
                self._answer(None)

        def do_POST(self) -> None:
            form = self.rfile.read(int(self.headers["Content-Length"]))
            if client := self.headers.get("Authorization", "").removeprefix("Basic "):
                assert b"client_id" not in form, "Okta refuses a client that is named twice"
                form += b"&client_id=%b&client_secret=%b" % tuple(b64decode(client).split(b":"))
            self._answer(form)

        def _answer(self, form: bytes | None) -> None:
            body = provider.answer(None, provider.url + self.path, form)
            self.send_response(400 if b'"error"' in body else 200)
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            """Suppress logging."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        provider.url = f"http://127.0.0.1:{server.server_port}"
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()

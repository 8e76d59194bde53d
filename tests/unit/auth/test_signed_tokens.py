"""Tokens that a provider has signed: their principals, key rotation, expiry and provider outages."""

from contextlib import suppress
from pathlib import Path
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from jwt.algorithms import HMACAlgorithm, RSAAlgorithm
from tests.support.auth.oidc_provider import NOW_S, URL, SignOn
from tests.support.in_process.http_node import serving
from tests.support.in_process.text_node import serving as serving_text

from raftq_cluster.auth.issuer import KEYS_MAX_AGE_S, MIN_FETCH_INTERVAL_S, ProviderUnavailableError
from raftq_cluster.auth.signed_tokens import LEEWAY_S, MAX_TOKENS, SignedTokens, TokenRefusedError
from raftq_cluster.auth.store import TokensError, TokenStore
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.core import permissions
from raftq_cluster.service.access.authentication import Authenticator
from raftq_cluster.service.access.opa import PolicyService
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.service import Service

pytestmark = pytest.mark.asyncio

FILE = f"""
[[issuer]]
url = "{URL}"
audience = "raftq"
name = "email"

[[issuer.grant]]
claim = "groups"
has = "mailers"
permissions = ["claim,change,delete:/mail/*", "insert:/mail/sent"]

[[issuer.grant]]
claim = "realm_access.roles"
has = "auditor"
permissions = ["read:*"]
"""


@pytest.fixture
def provider() -> SignOn:
    return SignOn()


async def store_of(provider: SignOn, folder: Path, text: str = FILE) -> TokenStore:
    path = folder / "tokens.toml"
    path.write_text(text)
    path.chmod(0o600)
    signed = SignedTokens(provider.answer, lambda: provider.now_s, lambda: provider.now_s)
    store = TokenStore(path, signed)
    await read_keys(store)
    return store


async def read_keys(store: TokenStore) -> None:
    for issuer in store.signed.issuers.values():
        if issuer.is_due():
            await issuer.read_keys()


async def test_identify_derives_name_and_grants_from_jwt_claims(
    provider: SignOn, tmp_path: Path
) -> None:
    store = await store_of(provider, tmp_path)
    found = store.identify(provider.token(realm_access={"roles": ["auditor"]}))
    assert found is not None
    assert found[1].name == "ada@example.org"
    assert dict(found[1].grants) == {
        "/mail/*": permissions.CLAIM | permissions.CHANGE | permissions.DELETE,
        "/mail/sent": permissions.INSERT, "*": permissions.READ,
    }  # fmt: skip


@pytest.mark.parametrize(
    ("claims", "why"),
    [
        ({"aud": "another"}, "Audience doesn't match"),
        ({"exp": None}, 'missing the "exp" claim'),
        ({"exp": "soon"}, "login.example.org is not valid: "),
        ({"exp": float("inf")}, "login.example.org is not valid: "),
        ({"aud": None}, 'missing the "aud" claim'),
        ({"sub": None}, 'missing the "sub" claim'),
        ({"exp": NOW_S - LEEWAY_S}, "expired 10 s ago, by the clock of this node"),
        ({"nbf": NOW_S + 60}, "valid only in 60 s, by the clock of this node"),
    ],
)
async def test_identify_rejects_wrong_audience_or_validity_with_reason(
    provider: SignOn, tmp_path: Path, claims: dict[str, Any], why: str
) -> None:
    store = await store_of(provider, tmp_path)
    with pytest.raises(TokenRefusedError, match=why):
        store.identify(provider.token(**claims))


@pytest.mark.parametrize("email_verified", [False, "false", None])
async def test_identify_ignores_unverified_email(
    provider: SignOn, tmp_path: Path, email_verified: Any
) -> None:
    grant = '[[issuer.grant]]\nclaim = "email"\nhas = "ada@example.org"\npermissions = ["all:/ada"]'
    store = await store_of(provider, tmp_path, FILE + grant)
    verified = store.identify(provider.token())
    unverified = store.identify(provider.token(email_verified=email_verified))
    assert verified is not None
    assert unverified is not None
    assert set(dict(verified[1].grants)) - set(dict(unverified[1].grants)) == {"/ada"}
    assert unverified[1].name == "17@login.example.org"


async def test_identify_rejects_identity_without_grant_unless_policy_agent_decides(
    provider: SignOn, tmp_path: Path
) -> None:
    store = await store_of(provider, tmp_path)
    with pytest.raises(TokenRefusedError, match="no grant in the tokens file matches ada@"):
        store.identify(provider.token(groups=[]))
    Authenticator(Service(MemoryBackend(seed=1)), store, restricted=PolicyService)
    assert store.identify(provider.token(groups=[])) is not None


async def test_wait_returns_nothing_after_token_expires(provider: SignOn, tmp_path: Path) -> None:
    """Even before the node's periodic check has noticed the expiry."""
    store = await store_of(provider, tmp_path)
    authenticator = Authenticator(Service(MemoryBackend(seed=1)), store)
    with pytest.raises(Refusal, match="not known any more"):
        async with authenticator.admit(provider.token()).service.while_authorized():
            provider.now_s += 3_600


async def test_identify_rejects_wrong_signature_or_issuer(provider: SignOn, tmp_path: Path) -> None:
    store = await store_of(provider, tmp_path)
    said = jwt.decode(provider.token(), options={"verify_signature": False})
    shared = jwt.PyJWK(HMACAlgorithm.to_jwk("x" * 32, as_dict=True))
    for key, algorithm in (("", "none"), (shared, "HS256")):
        with pytest.raises(TokenRefusedError, match="is not valid"):
            store.identify(jwt.encode(said, key, algorithm, {"kid": "k1"}))
    head, body, _ = provider.token().split(".")
    with pytest.raises(TokenRefusedError, match="Signature verification failed"):
        store.identify(f"{head}.{body}.AAAA")
    assert store.identify("a.b.c") is None
    assert store.identify(provider.token(iss="https://other.example.org")) is None


async def test_identify_chooses_key_by_id_and_algorithm(provider: SignOn, tmp_path: Path) -> None:
    """``alg`` is optional, and ``kid`` need not be unique (RFC 7517, 4.4 and 4.5).

    Providers publish such keys: https://github.com/keycloak/keycloak/issues/14794, and with one for encryption,
    https://github.com/opensearch-project/security/issues/4618.
    """
    private = rsa.generate_private_key(65_537, 2_048)
    public = RSAAlgorithm.to_jwk(private.public_key(), as_dict=True) | {"kid": "k1"}
    secret = RSAAlgorithm.to_jwk(private, as_dict=True)
    keys = {name: jwt.PyJWK(secret, name) for name in ("RS256", "RS512", "PS256")}
    keys["ES256"] = provider.key

    async def accepted(*published: dict[str, Any]) -> set[str]:
        provider.keys = [*published]
        store, names = await store_of(provider, tmp_path), set()
        for name, key in keys.items():
            with suppress(TokenRefusedError):
                assert store.identify(provider.token(key))
                names.add(name)
        return names

    declared = [public | {"alg": name} for name in ("RS256", "RS512")]
    assert await accepted(*declared) == {"ES256", "RS256", "RS512"}
    assert await accepted(public) == await accepted(public | {"alg": None}) == set(keys)
    assert await accepted(public | {"use": "enc"}) == {"ES256"}


async def test_identify_gives_distinct_names_across_providers(
    provider: SignOn, tmp_path: Path
) -> None:
    store = await store_of(provider, tmp_path, FILE.replace('"email"', '"sub"'))
    names = set()
    for subject in (
        "ada",
        "system:serviceaccount:shop:mailer",
        "system.serviceaccount.shop.mailer",
        "x" * 90,
    ):
        found = store.identify(provider.token(sub=subject))
        assert found is not None
        names.add(found[1].name)
    assert "ada@login.example.org" in names
    assert len(names) == 4
    assert max(map(len, names)) == 64


async def test_identify_asks_for_retry_then_succeeds_after_key_rotation(
    provider: SignOn, tmp_path: Path
) -> None:
    store = await store_of(provider, tmp_path)
    old = provider.token()
    assert store.identify(old)
    provider.change_key("k2")
    provider.now_s += MIN_FETCH_INTERVAL_S + 1
    with pytest.raises(ProviderUnavailableError, match="are not known yet"):
        store.identify(provider.token())
    await read_keys(store)
    assert store.identify(provider.token())
    provider.change_key("k3")
    with pytest.raises(TokenRefusedError, match="does not have the key that signed"):
        store.identify(provider.token())


@pytest.mark.parametrize("field", ["audience", "client_id"])
async def test_cached_token_is_revoked_when_audience_is_removed(
    provider: SignOn, tmp_path: Path, field: str
) -> None:
    text = FILE.replace('audience = "raftq"', 'audience = "audience"\nclient_id = "client_id"')
    store = await store_of(provider, tmp_path, text)
    ended, kept = provider.token(aud=field), provider.token(aud=["audience", "client_id"])
    assert store.identify(ended)
    found = store.identify(kept)
    assert found is not None
    (tmp_path / "tokens.toml").write_text(text.replace(f'"{field}"', '"another"'))
    store.refresh(always=True)
    assert store.find(found[0])
    with pytest.raises(TokenRefusedError, match="Audience doesn't match"):
        store.identify(ended)


@pytest.mark.parametrize("next_key_id", ["k1", "k2"])
async def test_cached_token_is_revoked_when_provider_withdraws_key(
    provider: SignOn, tmp_path: Path, next_key_id: str
) -> None:
    store = await store_of(provider, tmp_path)
    found = store.identify(provider.token())
    assert found is not None
    generation = store.generation
    await store.signed.issuers[URL].read_keys()
    store.refresh()
    assert store.find(found[0])
    assert store.generation == generation
    provider.change_key(next_key_id)
    await store.signed.issuers[URL].read_keys()
    assert store.find(found[0]) is None
    store.refresh()
    assert store.generation > generation  # so open connections look their token up again


async def test_provider_outage_keeps_valid_tokens_and_warns(
    provider: SignOn, tmp_path: Path
) -> None:
    store = await store_of(provider, tmp_path)
    provider.is_away = True
    provider.now_s += KEYS_MAX_AGE_S + 1
    await read_keys(store)
    assert store.identify(provider.token(exp=NOW_S + 9_999))
    (warning,) = store.signed.warnings()
    assert "cannot be read, so tokens with new keys are refused: nobody is there" in warning
    store.refresh(always=True)  # the file was changed meanwhile: the keys stay
    assert store.identify(provider.token(exp=NOW_S + 9_999))


async def test_provider_with_mismatched_issuer_is_not_used(
    provider: SignOn, tmp_path: Path
) -> None:
    provider.about["issuer"] = f"{URL}/"
    store = await store_of(provider, tmp_path)
    with pytest.raises(ProviderUnavailableError):
        store.identify(provider.token())
    assert f"it identifies itself as {URL}/: use that as url" in next(store.signed.warnings())


async def test_long_poll_ends_when_token_expires(provider: SignOn, tmp_path: Path) -> None:
    store = await store_of(provider, tmp_path)
    async with serving_text(tokens=store) as node, node.peer() as peer:
        assert await peer.ask_line(b"1 auth %b\n" % provider.token().encode()) == b"1 authed\n"
        await peer.send(b'2 call claim 0 {"queues":["/mail/out"],"wait_ms":60000}\n')
        provider.now_s += 60 + LEEWAY_S
        store.refresh()
        assert (await peer.line()).startswith(b"2 fail unauthenticated ")
        assert (await peer.ask_line(b"3 deq /mail/out\n")).startswith(b"3 error unauthenticated: ")


async def test_http_treats_unknown_signing_key_as_retryable(
    provider: SignOn, tmp_path: Path
) -> None:
    provider.is_away = True
    store = await store_of(provider, tmp_path)
    async with serving(tokens=store) as node, node.peer() as peer:
        token = ("Authorization", f"Bearer {provider.token()}")
        assert (await peer.ask("GET", "/v1/token", token)).status == 503
        provider.is_away, provider.now_s = False, provider.now_s + MIN_FETCH_INTERVAL_S + 1
        await read_keys(store)
        answer = await peer.ask("GET", "/v1/token", token)
    assert answer.document()["name"] == "ada@example.org"


@pytest.mark.parametrize(
    ("old", "new", "why"),
    [
        ("https://", "http://", "does not begin with https://"),
        ('"read:*"', '"look:*"', "'look' is not one of"),
        ("[[issuer]]", f'[[issuer]]\nurl = "{URL}"\naudience = "a"\n[[issuer]]', "the same url"),
        ('name = "email"', 'names = "email"', "unknown field"),
    ],
)
async def test_token_store_rejects_invalid_provider_entry(
    provider: SignOn, tmp_path: Path, old: str, new: str, why: str
) -> None:
    with pytest.raises(TokensError, match=why.replace("[", r"\[")):
        await store_of(provider, tmp_path, FILE.replace(old, new, 1))


async def test_signed_token_cache_is_bounded(
    provider: SignOn, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert MAX_TOKENS > 1_000
    monkeypatch.setattr("raftq_cluster.auth.signed_tokens.MAX_TOKENS", 1)
    store = await store_of(provider, tmp_path)
    first, second = (store.identify(provider.token(sub=subject)) for subject in "ab")
    assert first is not None
    assert second is not None
    assert (store.find(first[0]), store.find(second[0])) == (None, second[1])


async def test_signed_token_cache_keeps_token_beside_account_with_many(
    provider: SignOn, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The connections and waits of a forgotten token end."""
    monkeypatch.setattr("raftq_cluster.auth.signed_tokens.MAX_TOKENS", 3)
    store = await store_of(provider, tmp_path)
    quiet = store.identify(provider.token(sub="quiet"))
    assert quiet is not None
    for number in range(4):
        store.identify(provider.token(sub="greedy", jti=str(number)))
    assert store.find(quiet[0]) == quiet[1]

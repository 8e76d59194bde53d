"""Where a client's token and files come from, and what is said of those that cannot be used."""

import ssl
from datetime import UTC, datetime

import pytest
from tests.support.client.scripted_node import HangUp, reply_ok, scripted, well_behaved

import raftq
from raftq.cli.certificates import CertificateAuthority
from raftq.transport.credentials import secret_of, with_defaults
from raftq.transport.tls import TlsContexts, explain_tls_error

VARIABLES = ("RAFTQ_TOKEN", "RAFTQ_TOKEN_FILE", "RAFTQ_CA", "RAFTQ_CERT", "RAFTQ_KEY")


@pytest.fixture(autouse=True)
def _clean(monkeypatch):
    for name in VARIABLES:
        monkeypatch.delenv(name, raising=False)


def test_credentials_prefer_argument_then_url_then_environment(monkeypatch):
    monkeypatch.setenv("RAFTQ_TOKEN", "of-environment")
    assert secret_of(with_defaults(raftq.Credentials(token="given"), "of-url")) == "given"
    assert secret_of(with_defaults(raftq.Credentials(), "of-url")) == "of-url"
    assert secret_of(with_defaults(raftq.Credentials())) == "of-environment"


def test_credentials_reread_token_file_each_time(monkeypatch, tmp_path):
    file = tmp_path / "token"
    file.write_text("first\n")
    monkeypatch.setenv("RAFTQ_TOKEN_FILE", str(file))
    credentials = with_defaults(raftq.Credentials())
    assert secret_of(credentials) == "first"
    file.write_text("second")
    assert secret_of(credentials) == "second"


def test_credentials_do_not_pair_given_cert_with_environment_key(monkeypatch):
    monkeypatch.setenv("RAFTQ_KEY", "other.key")
    assert with_defaults(raftq.Credentials(cert="mine.pem")).key == ""
    monkeypatch.setenv("RAFTQ_CERT", "other.pem")
    assert with_defaults(raftq.Credentials()).key == "other.key"


def test_credentials_repr_hides_token():
    assert "rq_secret" not in repr(raftq.Credentials(token="rq_secret"))


@pytest.mark.parametrize("token", ["a b", "a\nX-Header: 1", "\u00e9", "x" * 8_001])
def test_client_rejects_invalid_token_without_echoing_it(token):
    with pytest.raises(raftq.InvalidRequest) as refused:
        raftq.Client("raftq://a", credentials=raftq.Credentials(token=token))
    assert token not in str(refused.value)


@pytest.mark.parametrize(
    ("content", "why"), [(None, "No such file"), (b"", "is empty"), (b"\xff", "not UTF-8 text")]
)
def test_client_names_unusable_token_file(tmp_path, content, why):
    file = tmp_path / "token"
    if content is not None:
        file.write_bytes(content)
    with pytest.raises(raftq.InvalidRequest, match=why):
        raftq.Client("raftq://a", credentials=raftq.Credentials(token_file=str(file)))


@pytest.fixture
def certified(tmp_path):
    ca = CertificateAuthority(tmp_path, datetime.now(UTC))
    return ca, ca.issue_client_cert("c", 1)


def test_tls_contexts_reload_when_file_changes(certified):
    ca, client = certified
    tls = TlsContexts(
        raftq.Credentials(ca=str(ca.pair.cert), cert=str(client.cert), key=str(client.key))
    )
    before = tls.context()
    assert tls.context() is before
    ca.issue_client_cert("c", 1)
    assert tls.context() is not before
    assert before.minimum_version == ssl.TLSVersion.TLSv1_2
    assert before.verify_mode is ssl.CERT_REQUIRED
    assert before.check_hostname


def test_tls_contexts_name_unusable_files(certified, tmp_path):
    issuer, client = certified
    (tmp_path / "empty").touch()
    ca, cert, key = str(issuer.pair.cert), str(client.cert), str(client.key)
    for fields, why in (
        ({"ca": "none"}, "ca: none cannot be read: No such file"),
        ({"ca": str(tmp_path / "empty")}, "holds no certificate"),
        ({"ca": ca, "key": key}, "was given without its certificate"),
        ({"ca": ca, "cert": cert}, "holds no private key"),
        (
            {"ca": ca, "cert": cert, "key": str(issuer.pair.key)},
            "is not the key of",
        ),
    ):
        with pytest.raises(raftq.InvalidRequest, match=why):
            TlsContexts(raftq.Credentials(**fields)).context()


def tls_error(kind, reason, **attributes):
    error = kind(1, f"[SSL: {reason}]")
    error.reason = reason
    for name, value in attributes.items():
        setattr(error, name, value)
    return error


@pytest.mark.parametrize(
    ("error", "kind", "words"),
    [
        (tls_error(ssl.SSLError, "WRONG_VERSION_NUMBER"), raftq.ProtocolError, "try raftq://"),
        (
            tls_error(ssl.SSLError, "TLSV13_ALERT_CERTIFICATE_REQUIRED"),
            raftq.UntrustedCertificate,
            "wants a certificate",
        ),
        (
            tls_error(ssl.SSLError, "TLSV1_ALERT_UNKNOWN_CA"),
            raftq.UntrustedCertificate,
            "wants a certificate",
        ),
        (
            tls_error(
                ssl.SSLCertVerificationError, "C", verify_code=20, verify_message="no issuer"
            ),
            raftq.UntrustedCertificate,
            "is not trusted: no issuer",
        ),
        (
            tls_error(ssl.SSLCertVerificationError, "C", verify_code=62, verify_message="names"),
            raftq.UntrustedCertificate,
            "for another name: names",
        ),
    ],
)
def test_explain_tls_error_unwraps_causes(error, kind, words):
    wrapped = ConnectionError("it failed")
    wrapped.__cause__ = error
    for shown in (error, wrapped):
        found = explain_tls_error(shown, "raftqs://a:1")
        assert type(found) is kind
        assert words in str(found)


@pytest.mark.parametrize("error", [OSError("x"), tls_error(ssl.SSLError, "SOMETHING_ELSE")])
def test_explain_tls_error_ignores_other_errors(error):
    assert explain_tls_error(error, "raftqs://a:1") is None


@pytest.mark.asyncio
async def test_client_authenticates_once_before_calls():
    said = []

    def script(call):
        said.append(call.verb)
        return b"%d authed\n" % call.rid if call.verb == "auth rq_x" else well_behaved(call)

    async with scripted(script) as node:
        credentials = raftq.Credentials(token="rq_x")
        async with raftq.AsyncClient(node.url, credentials=credentials) as client:
            await client.time()
            await client.time()
    assert said == ["auth rq_x", "time", "time"]


@pytest.mark.asyncio
async def test_client_raises_on_rejected_token_or_tries_next_node():
    def refuse(call):
        return b"%d error unauthenticated: this token is not known\n" % call.rid

    def accept(call):
        return (
            b"%d authed\n" % call.rid
            if call.verb.startswith("auth")
            else reply_ok(call, {"now": 3})
        )

    credentials = raftq.Credentials(token="rq_x")
    async with scripted(refuse) as bad, scripted(accept) as good:
        async with raftq.AsyncClient(bad.url, credentials=credentials) as client:
            with pytest.raises(raftq.PermissionDenied, match="this token is not known") as denied:
                await client.time()
            assert denied.value.code == "unauthenticated"
        async with raftq.AsyncClient([bad.url, good.url], credentials=credentials) as client:
            assert await client.time() == 3


@pytest.mark.asyncio
@pytest.mark.parametrize("why", [b"too_busy: too many connections", b"unavailable: a new key"])
async def test_client_resends_token_after_temporary_failure(why):
    said = []

    def script(call):
        said.append(call.verb)
        if len(said) == 1:
            return b"%d error %b\n" % (call.rid, why)
        return well_behaved(call) if call.verb == "time" else b"%d authed\n" % call.rid

    async with scripted(script) as node:
        credentials = raftq.Credentials(token="rq_x")
        async with raftq.AsyncClient(node.url, credentials=credentials) as client:
            await client.time()
    assert said == ["auth rq_x", "auth rq_x", "time"]


@pytest.mark.asyncio
async def test_client_names_node_once_on_disconnect_before_auth():
    def hang_up(_call):
        raise HangUp

    async with scripted(hang_up) as node:
        credentials = raftq.Credentials(token="rq_x")
        async with raftq.AsyncClient(node.url, credentials=credentials, timeout=0.1) as client:
            with pytest.raises(raftq.ConnectionLost) as lost:
                await client.time()
    assert str(lost.value).count(node.url) == 1

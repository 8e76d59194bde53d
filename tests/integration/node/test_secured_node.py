"""A real node with TLS and tokens, and its users: workers, the command, and those whom it keeps out."""

import os
import signal
import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from tests.support.processes.cluster import until
from tests.support.processes.node import run_raftqd
from tests.support.processes.secured_node import SecuredNode, run_raftq

import raftq

WAIT_S = 30.0


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """One node for all: each test has queues and tokens of its own."""
    with SecuredNode(tmp_path_factory.mktemp("secured")) as made:
        yield made


@pytest.fixture(params=["url", "http_url"])
def url(request, node):
    return getattr(node, request.param)


def client_of(node, url, name="ops", **options):
    options = {"timeout": WAIT_S, **options}
    return raftq.Client(url, credentials=node.credentials(name), **options)


def test_worker_runs_with_minimal_permissions(node):
    node.grant("worker", "claim,change,delete:mail*", "insert:mail/err")
    done = []
    with client_of(node, node.url) as client:
        until(lambda: _is_known(node, node.url, "worker"))
        client.put_many([raftq.Insert("mail", number) for number in range(10)])
        worker = raftq.Worker(
            raftq.Client(node.url, credentials=node.credentials("worker")),
            "mail",
            handler=lambda task: done.append(task.value),
        )
        thread = threading.Thread(target=worker.run)
        thread.start()
        assert client.wait_empty("mail", timeout=30)
        worker.stop()
        thread.join(WAIT_S)
    assert sorted(done) == list(range(10))


def _is_known(node, url, name):
    try:
        with client_of(node, url, name) as client:
            client.time()
    except raftq.PermissionDenied:
        return False
    return True


def test_token_is_limited_to_its_grants(node, url):
    name = f"reader-{url.partition(':')[0]}"
    node.grant(name, "read:a*")
    until(lambda: _is_known(node, url, name))
    with client_of(node, url) as ops, client_of(node, url, name) as reader:
        ops.put("a/1", 1)
        ops.put("b", 2)
        assert [queue.name for queue in reader.queues()] == ["a/1"]
        with pytest.raises(
            raftq.PermissionDenied, match="the permission insert on queue a/1"
        ) as denied:
            reader.put("a/1", 3)
        assert denied.value.code == "forbidden"
        with pytest.raises(raftq.PermissionDenied, match="the permission admin on queue \\*"):
            reader.cluster.transfer()


@pytest.mark.parametrize("token", ["", "rq_wrong"])
def test_node_reveals_nothing_without_known_token(node, url, token):
    credentials = raftq.Credentials(token=token, ca=str(node.certs / "ca.pem"))
    with raftq.Client(url, credentials=credentials, timeout=WAIT_S) as client:
        with pytest.raises(raftq.PermissionDenied) as denied:
            client.put("q", 1)
        assert denied.value.code == "unauthenticated"
        assert "rq_wrong" not in str(denied.value)


@pytest.mark.parametrize("protocol", ["url", "http_url"])
def test_token_removal_ends_waits_and_open_connections(tmp_path, protocol):
    with SecuredNode(tmp_path) as node, client_of(node, getattr(node, protocol)) as client:
        client.time()
        failures = []

        def wait():
            try:
                client.claim("q", wait="1m")
            except raftq.RaftqError as error:
                failures.append(error.code)

        thread = threading.Thread(target=wait)
        thread.start()
        node.revoke_all()
        thread.join(WAIT_S)
        assert failures == ["unauthenticated"]
        with pytest.raises(raftq.PermissionDenied):
            client.put("q", 1)


def _serial(node):
    host, port = node.process.facts["text"].rsplit(":", 1)
    context = ssl.create_default_context(cafile=node.certs / "ca.pem")
    with (
        socket.create_connection((host, int(port)), WAIT_S) as connected,
        context.wrap_socket(connected, server_hostname=host) as wrapped,
    ):
        return wrapped.getpeercert()["serialNumber"]


def test_node_loads_renewed_certificates_without_restart(node):
    before = _serial(node)
    with client_of(node, node.url) as client:
        client.put("renewed", 1)
        node.certify()
        until(lambda: _serial(node) != before)
        client.put("renewed", 2)  # over the connection of before
    with client_of(node, node.url) as client:
        assert len(client.tasks("renewed")) == 2


def test_sighup_reloads_files_and_node_continues(node):
    before = node.process.logs().count("certificate read")
    os.kill(node.process.pid, signal.SIGHUP)
    until(lambda: node.process.logs().count("certificate read") > before)
    with client_of(node, node.url) as client:
        assert client.time() > 0


def test_client_distrusts_unknown_ca(node, url, tmp_path):
    run_raftq("cert", "dev", "--out", "other", cwd=tmp_path).check_returncode()
    other = raftq.Credentials(token=node.secrets["ops"], ca=str(tmp_path / "other" / "ca.pem"))
    with (
        raftq.Client(url, credentials=other, timeout=WAIT_S) as client,
        pytest.raises(raftq.UntrustedCertificate, match="is not trusted"),
    ):
        client.time()


def test_client_distrusts_certificate_of_other_name(node, url):
    port = url.rsplit(":", 1)[1]
    elsewhere = f"{url.split('://')[0]}://127.0.0.2:{port}"
    with (
        client_of(node, elsewhere, timeout=1) as client,
        pytest.raises(raftq.RaftqError) as refused,
    ):
        client.time()
    # Where the node listens on 127.0.0.1 alone there is nobody at 127.0.0.2.
    assert isinstance(refused.value, raftq.ConnectionLost)


def test_client_reports_plaintext_url_for_tls_port_immediately(node):
    for url, scheme in ((node.url, "raftqs"), (node.http_url, "https")):
        plain = url.replace("s://", "://")
        with (
            raftq.Client(plain, timeout=3_600) as client,
            pytest.raises(raftq.RaftqError) as refused,
        ):
            client.time()
        assert f"this port speaks TLS: {scheme}://" in str(refused.value)


def test_mutual_tls_accepts_client_certificate_or_explains(tmp_path):
    with SecuredNode(tmp_path, "--tls-ca", str(tmp_path / "certs" / "ca.pem")) as node:

        def check(url):
            with raftq.Client(url, credentials=node.credentials("ops", certified=True)) as client:
                assert client.time() > 0
            with (
                client_of(node, url, timeout=5.0) as client,
                pytest.raises(raftq.RaftqError, match="certificate"),
            ):
                client.time()

        with ThreadPoolExecutor() as pool:  # both at once, because each waits out its timeout
            list(pool.map(check, (node.url, node.http_url)))


def test_cli_reads_credentials_from_environment(node, tmp_path):
    (tmp_path / "token").write_text(node.secrets["ops"] + "\n")
    ca = str(node.certs / "ca.pem")
    for env in (
        {"RAFTQ_TOKEN": node.secrets["ops"]},
        {"RAFTQ_TOKEN_FILE": str(tmp_path / "token")},
    ):
        ran = run_raftq(
            "task", "put", "q", "1", cwd=tmp_path, RAFTQ_URL=node.url, RAFTQ_CA=ca, **env
        )
        assert ran.returncode == 0, ran.stderr
    flags = ("--token-file", str(tmp_path / "token"), "--ca", ca)
    assert (
        run_raftq("task", "list", "q", *flags, cwd=tmp_path, RAFTQ_URL=node.http_url).returncode
        == 0
    )
    in_url = node.url.replace("://", f"://{node.secrets['ops']}@")
    assert run_raftq("queues", cwd=tmp_path, RAFTQ_URL=in_url, RAFTQ_CA=ca).returncode == 0


def test_cli_names_missing_credentials(node, tmp_path):
    ca = str(node.certs / "ca.pem")
    nobody = run_raftq("queues", cwd=tmp_path, RAFTQ_URL=node.url, RAFTQ_CA=ca)
    assert nobody.returncode == 6
    assert "RAFTQ_TOKEN" in nobody.stderr
    untrusting = run_raftq("queues", cwd=tmp_path, RAFTQ_URL=node.url, RAFTQ_TOKEN="rq_x")
    assert untrusting.returncode == 6
    assert "RAFTQ_CA" in untrusting.stderr


def test_logs_and_errors_contain_no_secret(tmp_path):
    with SecuredNode(tmp_path, "--log-level", "debug") as node:
        secret, ca = node.secrets["ops"], str(node.certs / "ca.pem")
        in_url = node.url.replace("://", f"://{secret}@")
        shown = [
            run_raftq(*words, cwd=tmp_path, RAFTQ_CA=ca, **env).stderr
            for words, env in (
                (("queues",), {"RAFTQ_URL": in_url}),
                (("queues",), {"RAFTQ_URL": in_url.replace("raftqs", "bad")}),
                (("queues",), {"RAFTQ_URL": in_url + ":x"}),
                (("task", "put", "q", "1"), {"RAFTQ_URL": node.url, "RAFTQ_TOKEN": secret + "x"}),
                (
                    ("task", "put", "q", "1"),
                    {"RAFTQ_URL": node.http_url, "RAFTQ_TOKEN": secret + " x"},
                ),
            )
        ]
        assert secret not in "".join(shown) + node.process.logs()
        assert secret not in repr(node.credentials("ops"))


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        (("--http", "0.0.0.0:0"), "give --tls-cert and --tls-key and --tokens"),
        (("--text", "[::]:0"), "give --tls-cert and --tls-key and --tokens"),
        (("--text", "0.0.0.0:0", "--tokens", "t"), "give --tls-cert and --tls-key, or pass"),
        (("--tokens", "none.toml"), "--tokens: none.toml cannot be read: No such file"),
        (("--tls-cert", "c", "--tls-key", "k"), "--tls-cert: c cannot be read: No such file"),
    ],
)
def test_raftqd_refuses_insecure_settings(tmp_path, flags, words):
    result = run_raftqd("--backend", "memory", *flags, cwd=tmp_path)
    assert result.returncode in {1, 2}
    assert result.stdout == ""
    assert result.stderr.count("\n") == 1
    assert words in result.stderr


def test_tokens_file_is_owner_only(node):
    assert Path(node.tokens).stat().st_mode & 0o777 == 0o600

"""No output shows the password in a setting of a node, a command or a client, even if the setting is malformed."""

import socket
import sys
from unittest.mock import Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from click.testing import CliRunner
from tests.support.client.raftq_command import Opened, invoke

from raftq import AsyncClient, InvalidRequest
from raftq.safe_text.passwords import without_secret
from raftq.testing import MemoryQueue
from raftq.transport.credentials import Credentials, secret_of
from raftq_cluster.auth.policy_agent import PolicyAgent
from raftq_cluster.auth.store import TokenStore
from raftq_cluster.auth.tokens import Principal
from raftq_cluster.config import StartError
from raftq_cluster.process.cli import raftqd

pytestmark = pytest.mark.needs_tools

PASSWORD = "s3cret"
MALFORMED = [
    "s3cret",
    "s3cret==",
    '{"username": "u", "password": "s3cret"}',
    "Host=h;Password=s3cret",
    "password=x s3cret",
    "SCHEME://u:s3cret",
    "SCHEME:/u:s3cret@h",
    "SCHEME://u:s3cret/x@h",
]
AMBIGUOUS = "SCHEME://u:x@s3cret/x@h"  # "s3cret" is either the host or a part of the password


@pytest.fixture
def no_dns(monkeypatch):
    monkeypatch.setattr(
        socket, "getaddrinfo", Mock(side_effect=socket.gaierror(-2, "unknown name"))
    )


def run_import(command, source):
    arguments = [source if word == "URL" else word for word in command.split()]
    return invoke(Opened(MemoryQueue()), "import", *arguments)


def output_of_raftqd(*arguments):
    return CliRunner().invoke(raftqd, arguments, catch_exceptions=False).output


@pytest.mark.parametrize("command", ["pg init", "config show --backend postgres"])
@pytest.mark.parametrize("value", [*MALFORMED, "host=h;Pwd=s3cret"])
def test_raftqd_does_not_quote_malformed_dsn(command, value):
    dsn = value.replace("SCHEME", "postgresql")
    output = output_of_raftqd(*command.split(), "--postgres-dsn", dsn)
    assert PASSWORD not in output
    assert "--postgres-dsn is not a connection string" in output


@pytest.mark.parametrize(
    ("flag", "scheme"), [("--authorize", "opa:http"), ("--sqs-origin", "http")]
)
@pytest.mark.parametrize(
    "value", [*MALFORMED, AMBIGUOUS, "SCHEME://u:s3cret@h", "SCHEME://u@x:s3cret@h"]
)
def test_config_show_hides_password_in_url(flag, scheme, value):
    url = value.replace("SCHEME", scheme)
    output = output_of_raftqd("config", "show", "--tokens", "tokens.toml", flag, url)
    assert PASSWORD not in output
    assert flag.removeprefix("--") in output


@pytest.mark.usefixtures("no_dns")
@pytest.mark.parametrize(
    ("command", "expected"),
    [("pg init", "cannot connect"), ("config show --backend postgres", "u:***@h")],
)
@pytest.mark.parametrize("value", [AMBIGUOUS, "SCHEME://u:x@%2Fs3cret/x@h"])
def test_raftqd_accepts_ambiguous_dsn_without_quoting_it(command, expected, value):
    dsn = value.replace("SCHEME", "postgresql")
    output = output_of_raftqd(*command.split(), "--postgres-dsn", dsn)
    assert PASSWORD not in output
    assert expected in output


def test_config_show_masks_whole_dsn_without_psycopg(monkeypatch):
    monkeypatch.setitem(sys.modules, "raftq_cluster.backends.postgres.connections", None)
    output = output_of_raftqd("config", "show", "--backend", "postgres", "--postgres-dsn", PASSWORD)
    assert 'postgres-dsn = "***"' in output


def test_raftqd_does_not_quote_dsn_of_wrong_type(tmp_path):
    file = tmp_path / "raftq.toml"
    file.write_text('postgres-dsn = {password = "s3cret"}')
    output = output_of_raftqd("config", "show", "--config", str(file))
    assert output.endswith("postgres-dsn: the value is not a connection string\n")


def test_raftqd_hides_password_of_dsn_that_the_shell_has_split():
    output = output_of_raftqd("pg", "init", "--postgres-dsn", "host=h", "password=s3cret")
    assert "password=***" in output


@pytest.mark.asyncio
async def test_policy_agent_sends_password_but_does_not_report_it(caplog):
    received = []

    async def fail(request):
        received.append(request.headers["Authorization"])
        return web.Response(status=502)

    async with RawTestServer(fail) as proxy:
        agent = PolicyAgent(f"http://u:s3cret%2F@127.0.0.1:{proxy.port}")
        await agent.allows(Principal("ada", ()), "", [])
        await agent.close()
    [warning] = agent.warnings()
    assert received == ["Basic dTpzM2NyZXQv"]
    assert "http://127.0.0.1" in warning
    [record] = caplog.records
    assert PASSWORD not in f"{warning} {vars(record)}"


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_token_store_refuses_issuer_with_password(tmp_path, scheme):
    file = tmp_path / "tokens.toml"
    file.write_text(f'[[issuer]]\nurl = "{scheme}://u:s3cret@h"\naudience = "raftq"')
    with pytest.raises(StartError, match="user or password") as refused:
        TokenStore(file)
    assert PASSWORD not in str(refused.value)


@pytest.mark.parametrize("value", [*MALFORMED, AMBIGUOUS, "SCHEME://h?token=s3cret"])
def test_client_does_not_quote_malformed_url(value):
    with pytest.raises(InvalidRequest) as refused:
        AsyncClient(value.replace("SCHEME", "raftq"))
    assert PASSWORD not in str(refused.value)


def test_secret_of_does_not_quote_token_given_as_file():
    with pytest.raises(InvalidRequest, match="looks like a token") as refused:
        secret_of(Credentials(token_file="rq_s3cret"))
    assert PASSWORD not in str(refused.value)


@pytest.mark.parametrize("token", ["s3cret", "s3cret/x", "s3cret,x", "s3cret;x", "x@s3cret"])
def test_without_secret_removes_malformed_token(token):
    url = f"raftq://{token}@a/shop;raftq://{token}@b"
    assert without_secret(url) == "raftq://a/shop;raftq://b"


@pytest.mark.parametrize(
    ("command", "scheme"),
    [
        ("taskmaster URL", "postgresql"),
        ("perfectqueue URL jobs", "mysql"),
    ],
)
@pytest.mark.usefixtures("no_dns")
def test_import_does_not_quote_malformed_source(command, scheme):
    passwords = ["s3cret%", "s3cret#x", "s3cret x", "[s3cret]", "x@S3CRET/x", "x@s3%63ret/x"]
    urls = [f"SCHEME://u:{password}@h" for password in passwords]
    others = ["SCHEME+driver://u:s3cret@h", "SCHEME://h?password=x&s3cret"]
    errors = ""
    for value in [*MALFORMED, AMBIGUOUS, *urls, *others]:
        ran = run_import(command, value.replace("SCHEME", scheme))
        assert ran.code != 0
        errors += ran.err
    assert PASSWORD not in errors.lower()
    # Without these checks, the test would pass if no source had reached its driver.
    assert "is not installed" not in errors
    assert "***" in errors


@pytest.mark.parametrize(
    ("command", "driver", "source"),
    [
        ("taskmaster URL", "psycopg.connect", "host=h dbname=d"),
        ("taskmaster URL", "psycopg.connect", "service=x"),
        ("taskmaster URL", "psycopg.connect", "postgresql://h/d?user=me@corp.com"),
        ("perfectqueue URL jobs", "pymysql.connect", "mysql://me@srv:pw@h/db"),
    ],
)
def test_import_leaves_syntax_of_source_to_driver(command, driver, source, monkeypatch):
    monkeypatch.setattr(driver, Mock(side_effect=RuntimeError("the driver was called")))
    assert "the driver was called" in run_import(command, source).err


@pytest.mark.usefixtures("no_dns")
def test_import_names_unreachable_host():
    assert "'old'" in run_import("perfectqueue URL jobs", "mysql://u:s3cret@old/db").err


def test_import_hides_password_of_source_that_the_shell_has_split():
    ran = run_import("taskmaster URL password=s3cret", "host=h")
    assert PASSWORD not in ran.err
    assert "quotes" in ran.err

"""No output shows the password in a setting of a node, a command or a client, even if the setting is malformed."""

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from click.testing import CliRunner
from structlog.testing import capture_logs
from tests.support.client.raftq_command import Opened, invoke

from raftq import AsyncClient, InvalidRequest
from raftq.adapters.celery.layout import without_secret
from raftq.testing import MemoryQueue
from raftq.transport.credentials import Credentials, secret_of
from raftq_cluster.auth.policy_agent import PolicyAgent
from raftq_cluster.auth.store import TokenStore
from raftq_cluster.auth.tokens import Principal
from raftq_cluster.config import StartError
from raftq_cluster.process.cli import raftqd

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
    "SCHEME://u:x@s3cret/x@h",
]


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
@pytest.mark.parametrize("value", [*MALFORMED, "SCHEME://u:s3cret@h", "SCHEME://u@x:s3cret@h"])
def test_config_show_hides_password_in_url(flag, scheme, value):
    url = value.replace("SCHEME", scheme)
    output = output_of_raftqd("config", "show", "--tokens", "tokens.toml", flag, url)
    assert PASSWORD not in output
    assert flag.removeprefix("--") in output


def test_raftqd_does_not_quote_dsn_of_wrong_type(tmp_path):
    file = tmp_path / "raftq.toml"
    file.write_text('postgres-dsn = {password = "s3cret"}')
    output = output_of_raftqd("config", "show", "--config", str(file))
    assert output.endswith("postgres-dsn: the value is not a connection string\n")


def test_raftqd_hides_password_of_dsn_that_the_shell_has_split():
    output = output_of_raftqd("pg", "init", "--postgres-dsn", "host=h", "password=s3cret")
    assert "password=***" in output


@pytest.mark.asyncio
async def test_policy_agent_sends_password_but_does_not_report_it():
    received = []

    async def fail(request):
        received.append(request.headers["Authorization"])
        return web.Response(status=502)

    async with RawTestServer(fail) as proxy:
        agent = PolicyAgent(f"http://u:s3cret%2F@127.0.0.1:{proxy.port}")
        with capture_logs() as logs:
            await agent.allows(Principal("ada", ()), "", [])
        await agent.close()
    [warning] = agent.warnings()
    assert received == ["Basic dTpzM2NyZXQv"]
    assert "http://127.0.0.1" in warning
    assert PASSWORD not in f"{warning} {logs}"


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_token_store_refuses_issuer_with_password(tmp_path, scheme):
    file = tmp_path / "tokens.toml"
    file.write_text(f'[[issuer]]\nurl = "{scheme}://u:s3cret@h"\naudience = "raftq"')
    with pytest.raises(StartError, match="user or password") as refused:
        TokenStore(file)
    assert PASSWORD not in str(refused.value)


@pytest.mark.parametrize("value", [*MALFORMED, "SCHEME://h?token=s3cret"])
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
        ("celery URL", "redis"),
        ("celery URL", "amqp"),
        ("celery redis://h --results URL", "redis"),
        ("celery amqp://h --management URL", "http"),
        ("rq URL shop", "redis"),
        ("taskmaster URL", "postgresql"),
        ("perfectqueue URL jobs", "mysql"),
    ],
)
def test_import_does_not_quote_malformed_source(command, scheme):
    for value in [*MALFORMED, "SCHEME://u:s3cret%@h", "SCHEME://u:s3cret#x@h"]:
        url = value.replace("SCHEME", scheme)
        arguments = [url if word == "URL" else word for word in command.split()]
        ran = invoke(Opened(MemoryQueue()), "import", *arguments)
        assert PASSWORD not in ran.err
        assert "percent-encode" in ran.err


def test_import_celery_refuses_password_in_management_url():
    arguments = ["celery", "amqp://h", "--management", "http://u:s3cret@h"]
    ran = invoke(Opened(MemoryQueue()), "import", *arguments)
    assert PASSWORD not in ran.err
    assert "credentials of BROKER_URL" in ran.err

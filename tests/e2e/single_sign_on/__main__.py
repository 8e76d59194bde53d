"""``scripts/e2e single-sign-on``: people and programs sign in through two real providers, as docs/security.md says.

Their tokens end after 2 s, and the node accepts them for ``LEEWAY_S`` longer. Vault gives no refresh tokens, and its
client has a secret. The build of conda-forge has no login page, so this program answers in its place, by Vault's API.
``oidc-provider`` has one. It names itself in its responses (RFC 9207), and each of its refresh tokens counts once.
"""

import json
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from threading import Event, Thread
from typing import Any, Final
from urllib.parse import parse_qs, urlencode, urlsplit
from urllib.request import Request, urlopen

from playwright.sync_api import Page, Route, expect, sync_playwright

from free_ports import free_address
from raftq import Client, Credentials
from raftq_cluster.auth.signed_tokens import LEEWAY_S
from tests.support.processes.cluster import until
from tests.support.processes.node import REPOSITORY, NodeProcess

TOOLS: Final = REPOSITORY / ".venv"
WAIT_MS: Final = 60_000
ROOT: Final = "root"
LIFE: Final = "2s"
CLAIMS: Final = (
    '{"groups": {{identity.entity.groups.names}}, "email_verified": true,'
    ' "email": {{identity.entity.metadata.email}}}'
)
TOKEN: Final = "sessionStorage.getItem('raftq-token')"
ENTRY: Final = """
[[issuer]]
url = "{}"
audience = "raftq"
{}
name = "email"

[[issuer.grant]]
claim = "groups"
has = "mailers"
permissions = ["read,claim:*"]
"""


class Vault:
    """A server in memory, with the account of Ada, who is in the group of the mailers."""

    def __init__(self) -> None:
        self.address = free_address()
        flags = [f"-dev-root-token-id={ROOT}", f"-dev-listen-address={self.address}"]
        program = TOOLS / "vault/bin/vault"
        self.process = subprocess.Popen(
            [program, "server", "-dev", "-dev-no-store-token", *flags],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        self.hangs_after_login = False

    def ask(self, path: str, fields: object = None, token: str = ROOT) -> Any:
        data = None if fields is None else json.dumps(fields).encode()
        request = Request(f"http://{self.address}/v1/{path}", data, {"X-Vault-Token": token})
        with urlopen(request, timeout=60) as answer:
            return json.loads(answer.read() or b"{}")

    def answers(self) -> bool:
        try:
            return bool(self.ask("sys/health"))
        except OSError:
            return False

    def prepare(self, page_address: str) -> tuple[str, str]:
        """Make the account and the client of the dashboard; return the client's id and secret."""
        read = 'path "identity/oidc/token/*" { capabilities = ["read"] }'
        self.ask("sys/policies/acl/programs", {"policy": read})
        self.ask("sys/auth/userpass", {"type": "userpass"})
        self.ask("auth/userpass/users/ada", {"password": "p", "token_policies": "programs"})
        accessor = self.ask("sys/auth")["userpass/"]["accessor"]
        person = {"name": "ada", "metadata": {"email": "ada@example.org"}}
        entity = self.ask("identity/entity", person)["data"]["id"]
        alias = {"name": "ada", "canonical_id": entity, "mount_accessor": accessor}
        self.ask("identity/entity-alias", alias)
        self.ask("identity/group", {"name": "mailers", "member_entity_ids": [entity]})
        self.ask("identity/oidc/scope/groups", {"template": CLAIMS})
        self.ask(
            "identity/oidc/provider/default",
            {"allowed_client_ids": "*", "scopes_supported": "groups"},
        )
        client = {
            "redirect_uris": page_address,
            "assignments": "allow_all",
            "client_type": "confidential",
        }
        self.ask("identity/oidc/client/raftq", client | {"id_token_ttl": LIFE})
        self.ask("identity/oidc/key/programs", {"allowed_client_ids": "*"})
        self.ask(
            "identity/oidc/role/mailer",
            {"key": "programs", "ttl": LIFE, "client_id": "raftq", "template": CLAIMS},
        )
        client = self.ask("identity/oidc/client/raftq")["data"]
        return client["client_id"], client["client_secret"]

    def log_in(self) -> str:
        return str(self.ask("auth/userpass/login/ada", {"password": "p"})["auth"]["client_token"])

    def login_page(self, route: Route) -> None:
        """Do what Vault's own page does for somebody who is logged in."""
        query = urlsplit(route.request.url).query
        path = f"identity/oidc/provider/default/authorize?{query}"
        answer = urlencode(self.ask(path, token=self.log_in()))
        (back,) = parse_qs(query)["redirect_uri"]
        if self.hangs_after_login:
            self.process.send_signal(signal.SIGSTOP)
        route.fulfill(status=302, headers={"Location": f"{back}?{answer}"})


def tell(what: str) -> None:
    sys.stdout.write(f"{what}\n")
    sys.stdout.flush()


def people_of_vault(page: Page, url: str, vault: Vault, _other: str) -> None:
    """Their tokens cannot be renewed, so the dashboard asks them to sign in again."""
    page.goto(f"{url}/ui/cluster.html")
    page.get_by_role("button", name=f"Sign in with {vault.address}").click()
    expect(page.locator("rq-sidebar")).to_contain_text("ada@example.org")
    tell("Vault: Ada signs in")
    vault.ask("identity/oidc/key/default/rotate", {})
    page.get_by_role("link", name="Sign in again").click()
    expect(page.locator("dialog")).to_have_count(0)
    tell("Vault: Ada signs in again when her token has ended, with a new key")
    vault.hangs_after_login = True
    page.goto(f"{url}/ui/sign-in.html")
    page.get_by_role("button", name=f"Sign in with {vault.address}").click()
    expect(page.get_by_role("alert")).to_contain_text("is unreachable from this node: timed out")
    vault.process.send_signal(signal.SIGCONT)
    tell("Vault: it hangs, and the page says so")


def people_of_oidc_provider(page: Page, url: str, _vault: Vault, address: str) -> None:
    """The dashboard renews their tokens."""
    page.goto(f"{url}/ui/cluster.html")
    page.get_by_role("button", name=f"Sign in with {address}").click()
    page.locator("[name=login]").fill("bob")
    page.locator("[name=password]").fill("p")
    page.locator("[type=submit]").click()
    page.get_by_role("button", name="Continue").click()
    expect(page.locator("rq-sidebar")).to_contain_text("bob@example.org")
    tell("oidc-provider: Bob signs in")
    tokens = {page.evaluate(TOKEN)}
    until(lambda: len(tokens.union([page.evaluate(TOKEN)])) == 2, "the page has renewed the token")
    tokens.add(page.evaluate(TOKEN))
    until(lambda: len(tokens.union([page.evaluate(TOKEN)])) == 3, "it has done so again")
    expect(page.locator("dialog")).to_have_count(0)
    tell("oidc-provider: the page renews his token, twice")
    page.get_by_role("button", name="Sign out").click()
    page.get_by_role("link", name="Sign out there").click()
    expect(page.locator("body")).to_contain_text("sign-out")
    tell("oidc-provider: Bob signs out there, too")


def programs(vault: Vault, node: NodeProcess, file: Path) -> None:
    """A token ends in the middle of a wait, and the file has a new one."""
    person = vault.log_in()

    def renew() -> None:
        token = vault.ask("identity/oidc/token/mailer", token=person)["data"]["token"]
        new = file.with_suffix(".new")
        new.write_text(token)
        new.rename(file)

    def go_on() -> None:
        while not is_over.wait(1):
            renew()

    is_over = Event()
    renew()
    with Client(node.text_url, credentials=Credentials(token_file=str(file))) as client:
        client.time()  # with the first token
        time.sleep(LEEWAY_S / 2)
        Thread(target=go_on, daemon=True).start()
        assert client.claim("/none", wait=LEEWAY_S) == []
        is_over.set()
    tell("Vault: a program waits while its token ends")


def main() -> None:
    """Run it."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftq-sign-on-")))
        http, other = free_address(), free_address()
        page_address = f"http://{http}/ui/sign-in.html"
        vault = Vault()
        stack.callback(vault.process.kill)
        provider = Path(__file__).with_name("provider.mjs")
        port = other.rpartition(":")[2]
        command: list[str | Path] = ["node", provider, TOOLS / "oidc-provider", port, page_address]
        stack.callback(subprocess.Popen(command, stderr=subprocess.DEVNULL).kill)
        until(vault.answers, "Vault answers")
        tokens = folder / "tokens.toml"
        vault_url = f"http://{vault.address}/v1/identity/oidc"
        client_id, secret = vault.prepare(page_address)
        file = folder / "secret"
        file.write_text(secret)
        with_secret = f'client_id = "{client_id}"\nclient_secret_file = "{file}"'
        tokens.write_text(
            ENTRY.format(f"{vault_url}/provider/default", with_secret)
            + ENTRY.format(f"http://{other}", 'client_id = "raftq-web"')
            + ENTRY.format(vault_url, "")
        )
        flags = ("--http", http, "--tokens", str(tokens))
        node = stack.enter_context(NodeProcess(folder / "data", *flags))
        playwright = stack.enter_context(sync_playwright())
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        stack.callback(browser.close)
        expect.set_options(timeout=WAIT_MS)
        for walk in (people_of_vault, people_of_oidc_provider):
            context = browser.new_context()
            context.set_default_timeout(WAIT_MS)
            context.route("**/ui/vault/identity/oidc/**", vault.login_page)
            walk(context.new_page(), node.http_url, vault, other)
            context.close()
        programs(vault, node, folder / "token")


main()

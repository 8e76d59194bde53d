"""Single sign-on in the dashboard, and recovery from an expired session."""

import time
from collections.abc import Iterator
from pathlib import Path
from urllib.request import urlopen

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Page, expect, sync_playwright
from tests.support.apps.web_shop import WAIT_MS, launch_browser
from tests.support.auth.oidc_provider import SignOn, serving
from tests.support.auth.tokens import secret_of, write_tokens
from tests.support.processes.cluster import until
from tests.support.processes.node import NodeProcess

from raftq import Client, Credentials

ENTRY = """
[[issuer]]
url = "{}"
audience = "raftq"
client_id = "raftq-web"
client_secret_file = "{}"
name = "email"

[[issuer.grant]]
claim = "groups"
has = "mailers"
permissions = ["read,change:*"]

[[issuer.grant]]
claim = "groups"
has = "senders"
permissions = ["insert:/mail/*"]
"""
END = "sessionStorage.setItem('raftq-token', 'ended')"


@pytest.fixture(scope="module")
def provider() -> Iterator[SignOn]:
    provider = SignOn()
    provider.secret = "1+1 = 2"
    provider.claims["exp"] = time.time() + 3_600
    with serving(provider):
        yield provider


@pytest.fixture(scope="module")
def node(provider: SignOn, tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    folder: Path = tmp_path_factory.mktemp("sign-in")
    tokens = folder / "tokens.toml"
    secret = folder / "secret"
    secret.write_text(f"{provider.secret}\n")
    write_tokens(tokens, ops=["all:*"])
    tokens.write_text(tokens.read_text() + ENTRY.format(provider.url, secret))
    with NodeProcess(folder / "data", "--node-id", "n1", "--tokens", str(tokens)) as node:
        address = f"{node.http_url}/ui/providers"
        until(lambda: b"/authorize" in urlopen(address).read(), "the provider has answered")
        yield node


@pytest.fixture(scope="module")
def page() -> Iterator[Page]:
    with sync_playwright() as playwright:
        browser = launch_browser(playwright)
        page = browser.new_page()
        page.set_default_timeout(WAIT_MS)
        yield page
        browser.close()


def test_dashboard_keeps_typed_input_when_sign_in_expires(
    provider: SignOn, node: NodeProcess, page: Page
) -> None:
    with Client(node.text_url, credentials=Credentials(token=secret_of("ops"))) as client:
        task = client.put("/mail/out", {"to": "ada"}, delay="1h")
        page.goto(f"{node.http_url}/ui/task.html?id={task.id}")
        page.get_by_role("button", name="Sign in with 127.0.0.1").click()
        page.get_by_role("button", name="Edit").click()
        page.get_by_role("dialog").get_by_label("Value").fill('{"to": "eve"}')

        page.evaluate(END)  # the provider renews it
        page.get_by_role("button", name="Save").click()
        expect(page.locator("pre")).to_contain_text("eve")
        page.get_by_role("button", name="Edit").click()
        page.get_by_role("dialog").get_by_label("Value").fill('{"to": "bob"}')

        provider.renewals.clear()
        page.evaluate(END)  # and now it does not
        page.get_by_role("link", name="Sign in again").click()
        page.get_by_role("button", name="Save").click()
        expect(page.locator("pre")).to_contain_text("bob")
        assert client.task(task.id).value == {"to": "bob"}


def test_sign_in_page_explains_rejection(
    provider: SignOn, node: NodeProcess, page: Page, monkeypatch: pytest.MonkeyPatch
) -> None:
    alert = page.get_by_role("alert")
    page.goto(f"{node.http_url}/ui/sign-in.html?state=guessed&code=c0")
    expect(alert).to_contain_text("not started in this tab")
    assert Axe().run(page).response["violations"] == []
    monkeypatch.setattr(provider, "refuses", "Bob does not work here")
    page.get_by_role("button", name="Sign in with").click()
    expect(alert).to_contain_text("denied access: Bob does not work here.")
    monkeypatch.undo()
    monkeypatch.setattr(
        provider, "claims", provider.claims | {"email": "bob@example.org", "groups": []}
    )
    page.get_by_role("button", name="Sign in with").click()
    expect(alert).to_contain_text("no grant in the tokens file matches bob@example.org")
    provider.claims["groups"] = ["senders"]
    page.get_by_role("button", name="Sign in with").click()
    expect(page.locator("main")).to_contain_text("bob@example.org has no permission to view tasks")
    page.get_by_role("button", name="Sign out").click()
    expect(page.locator("main")).to_contain_text("signed out of raftq, but not of 127.0.0.1")


def test_dashboard_shows_node_rejection_of_fresh_token(node: NodeProcess, page: Page) -> None:
    why = "this token expired 3600 s ago, by the clock of this node"
    refusal = {"code": "unauthenticated", "detail": why}
    page.route("**/v1/cluster", lambda route: route.fulfill(status=401, json=refusal))
    page.goto(f"{node.http_url}/ui/sign-in.html?out=all")
    page.get_by_role("button", name="Sign in with").click()
    expect(page.locator("main")).to_contain_text(why)
    page.unroute("**/v1/cluster")

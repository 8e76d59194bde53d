"""Every node serves the dashboard, and rejects cross-site requests."""

from pathlib import Path

import pytest
from tests.support.auth.tokens import Tokens
from tests.support.in_process.http_node import request, serving

from raftq_cluster.servers.http.routes import ROUTES

pytestmark = pytest.mark.asyncio

BROWSER = ("Accept", "text/html,*/*;q=0.8")


async def test_root_leads_browser_to_dashboard() -> None:
    async with serving() as node, node.peer() as peer:
        led = await peer.ask("GET", "/", BROWSER)
        page = await peer.ask("GET", led.headers["location"], BROWSER)
        script = await peer.ask("GET", "/ui/lib/api.js")
        again = await peer.ask("GET", "/ui/lib/api.js", ("If-None-Match", script.headers["etag"]))
        none = await peer.ask("GET", "/ui/DESIGN.md")
    assert (led.status, page.status, again.status, none.code) == (302, 200, 304, "not_found")
    assert page.body.startswith(b"<!doctype html>")
    assert script.headers["content-type"] == "text/javascript; charset=utf-8"
    policy = page.headers["content-security-policy"]
    assert {"default-src 'none'", "frame-ancestors 'none'"} <= set(policy.split("; "))
    assert "unsafe" not in policy


@pytest.mark.parametrize(
    ("host", "origin", "is_let_in"),
    [
        ("127.0.0.1:7677", "http://127.0.0.1:7677", True),
        ("[::1]:7677", "http://[::1]:7677", True),
        ("localhost:7677", "http://localhost:7677", True),
        ("localhost:7677", "http://localhost:3000", False),
        ("localhost:7677", "https://shop.example", False),
        ("localhost:7677", "null", False),
        ("shop.example:7677", "http://shop.example:7677", False),  # a name pointed at this machine
        ("127.0.0.1.shop.example", "", False),
        ("app.localhost", "", True),
        ("127.0.0.2", "", True),
        # These reach a node on loopback too, but browsers send them no Sec-Fetch-Site.
        ("0.0.0.0:7677", "", False),
        ("[::]:7677", "", False),
        ("[::ffff:127.0.0.1]:7677", "", False),
        ("laptop:7677", "", False),
    ],
)
async def test_cross_origin_request_is_rejected_without_tokens(
    host: str, origin: str, is_let_in: bool
) -> None:
    insert = request("POST", "/apps/taskq/q/tasks", (("Origin", origin),) if origin else ())
    async with serving() as node, node.peer() as peer:
        await peer.send(insert.replace(b"Host: localhost", f"Host: {host}".encode()))
        answer = await peer.answer()
    assert answer.status == (200 if is_let_in else 403)


@pytest.mark.parametrize("site", ["cross-site", "same-site", "same-origin", "none"])
async def test_cross_site_plain_request_leaks_nothing_without_tokens(site: str) -> None:
    """Browsers send no Origin with them, but tell where they come from."""
    page = {"/", "/ui", "/ui/", "/ui/lib/api.js"}
    async with serving() as node, node.peer() as peer:
        for path in {route.path for route in ROUTES} | {"/none", "/apps/taskq"} | page:
            headers = (("Sec-Fetch-Site", site), BROWSER)
            answer = await peer.ask("HEAD", path.replace("{id}", "x"), *headers)
            assert (answer.status == 403) == (site.endswith("-site") and path not in page), path
            assert answer.headers["cross-origin-resource-policy"] == "same-origin"
            assert answer.headers["x-frame-options"] == "DENY"
            assert answer.headers["x-content-type-options"] == "nosniff"


async def test_token_endpoint_returns_name_and_permissions(tmp_path: Path) -> None:
    permissions = ["read:*", "insert,delete:/mail"]
    tokens = Tokens(tmp_path, ada=permissions)
    async with serving(tokens=tokens.store) as node, node.peer() as peer:
        told = await peer.ask("GET", "/v1/token", ("Authorization", "Bearer rq_ada"))
        refused = await peer.ask("GET", "/v1/token")
    assert told.document() == {"name": "ada", "permissions": permissions}
    assert refused.code == "unauthenticated"

"""Serve the dashboard at ``/ui/`` and its sign-in endpoints, with headers that protect it from cross-site attacks.

The files are in ``raftq_cluster/dashboard``, except ``lib/queue-settings.js``, which is generated here. After sign-in,
the dashboard uses only the public API, so it can do no more than any other client.
"""

from functools import cache
from hashlib import sha256
from importlib.resources import files
from importlib.resources.abc import Traversable
from typing import Final, NamedTuple

from aiohttp import web
from msgspec.json import encode

from raftq.wire.queue_settings import SETTINGS
from raftq_cluster.auth.sign_in import SignInRequest
from raftq_cluster.servers.http.admission import Client
from raftq_cluster.servers.http.context import Context, Handler
from raftq_cluster.service.protocol.decoding import decode_request
from raftq_cluster.service.refusals import Refusal

PREFIX: Final = "/ui/"
INDEX: Final = "index.html"
_JSON: Final = "application/json"
_TYPES: Final = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}
# The Content Security Policy. Scripts and styles must come from this node. Only the escaping function in
# lib/html.js can create markup. Other sites cannot frame the dashboard, which prevents clickjacking.
_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none';"
    " form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types raftq"
)
_HEADERS: Final = {
    # Browsers revalidate their cached copy each time, so that an upgrade of the node takes effect at once.
    "Cache-Control": "no-cache",
    "Content-Security-Policy": _POLICY,
    "Cross-Origin-Opener-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
}


class Asset(NamedTuple):
    """One static file of the dashboard."""

    body: bytes
    content_type: str
    etag: str


@cache
def assets() -> dict[str, Asset]:
    """Return the dashboard's assets, keyed by their paths below ``/ui/``."""
    by_path = _files_in(files("raftq_cluster") / "dashboard", "")
    settings = [
        setting._asdict() | {"title": setting.heading, "flag": setting.flag} for setting in SETTINGS
    ]
    by_path["lib/queue-settings.js"] = _file(b"export const SETTINGS = " + encode(settings), "js")
    return by_path


def _files_in(folder: Traversable, prefix: str) -> dict[str, Asset]:
    by_path: dict[str, Asset] = {}
    for item in folder.iterdir():
        path = prefix + item.name
        extension = item.name.rpartition(".")[2]
        if item.is_dir():
            by_path |= _files_in(item, f"{path}/")
        elif extension in _TYPES:
            by_path[path] = _file(item.read_bytes(), extension)
    return by_path


def _file(body: bytes, extension: str) -> Asset:
    return Asset(body, _TYPES[extension], etag=f'"{sha256(body).hexdigest()[:16]}"')


def handlers(context: Context) -> list[tuple[str, str, Handler]]:
    """Return the dashboard's routes, including a redirect from ``/`` to the dashboard."""
    responses = context.responses
    by_path = assets()

    async def send_file(request: web.BaseRequest, _: Client) -> web.StreamResponse:
        name = request.path.removeprefix(PREFIX) or INDEX
        # A page such as ``queues.html`` has no HTML file. Serve the index page for it, which then loads the script
        # ``pages/queues.js``.
        is_page = f"pages/{name.removesuffix('.html')}.js" in by_path
        asset = by_path.get(name) or (by_path[INDEX] if is_page else None)
        if asset is None:
            raise Refusal("not_found", f"the dashboard has no file {request.path[:100]!r}")
        headers = {**_HEADERS, "ETag": asset.etag}
        if asset.etag in request.headers.get("If-None-Match", ""):
            return responses.empty(304, headers)
        return responses.raw(asset.body, asset.content_type, headers=headers)

    async def redirect_to_dashboard(request: web.BaseRequest, _: Client) -> web.StreamResponse:
        if request.path == "/" and "text/html" not in request.headers.get("Accept", ""):
            raise Refusal(
                "not_found",
                f"there is nothing at '/'; {PREFIX} is for browsers, /openapi.json for programs",
            )
        return responses.empty(302, {"Location": PREFIX})

    async def providers(request: web.BaseRequest, _: Client) -> web.StreamResponse:
        """List the identity providers available for single sign-on."""
        del request
        return responses.raw(encode(context.authenticator.providers()), _JSON)

    async def sign_in(request: web.BaseRequest, client: Client) -> web.StreamResponse:
        document = decode_request(await client.body(), SignInRequest, context.service.limits)
        signed_in = await context.authenticator.sign_in(document, request.remote or "")
        return responses.raw(encode(signed_in), _JSON)

    get_routes = (
        (PREFIX + "{name:(?s:.*)}", send_file),  # any path below the prefix, even with line feeds
        (PREFIX[:-1], redirect_to_dashboard),
        ("/", redirect_to_dashboard),
    )
    return [  # the first route that matches wins
        ("GET", PREFIX + "providers", providers),
        ("POST", PREFIX + "sign-in", sign_in),
        *((method, path, handler) for path, handler in get_routes for method in ("GET", "HEAD")),
    ]

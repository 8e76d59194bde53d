"""The HTTP side of SQS: paths, credentials, the choice of protocol, and responses. The only module that knows aiohttp.

Signatures are not verified, because that needs the secret and a node has only hashes of tokens. So the raftq token
travels like a bearer token: as the session token, or else as the access key id, in a header or in the URL.

The query protocol allows GET for every action. A link or an image could so change the queues of a node without tokens:
a browser sends no ``Origin`` for them, and no ``Sec-Fetch-Site`` over plain HTTP to another machine. So such a GET
needs a signature in the header ``Authorization``, which no link can cause.
"""

import re
from contextlib import nullcontext
from functools import partial
from typing import Final

import msgspec
from aiohttp import web

from raftq_cluster.dialects.sqs import query_protocol
from raftq_cluster.dialects.sqs.actions import ACTIONS, parse
from raftq_cluster.dialects.sqs.calls import Call, Shared
from raftq_cluster.dialects.sqs.definitions import NATIVE_PATH
from raftq_cluster.dialects.sqs.documents import QueueRequest
from raftq_cluster.dialects.sqs.errors import SqsError, error_of
from raftq_cluster.servers.http.admission import Client
from raftq_cluster.servers.http.batching import MAX_BATCHED_BODY_BYTES
from raftq_cluster.servers.http.context import Route
from raftq_cluster.servers.http.responses import Responses, retry_headers
from raftq_cluster.service import audit
from raftq_cluster.service.checks.names import MAX_CLAIMANT_BYTES
from raftq_cluster.service.quotas.tenants import NO_TOKEN
from raftq_cluster.service.refusals import Refusal

JSON: Final = "application/x-amz-json-1.0"
XML: Final = "text/xml"
DEFAULT_REGION: Final = "us-east-1"
# A larger response needs room in the quota of unread responses.
MAX_UNCOUNTED_BYTES: Final = 64 * 2**10
# Most SDKs post to "/", and some to the queue's URL.
PATHS: Final = (
    "/",
    r"/{account:\d+}/{queue}",
    r"/{account:\d+}/{queue}/",
    NATIVE_PATH + "{queue:.+}",
)

_FORM: Final = "application/x-www-form-urlencoded"
_REQUEST_ID: Final = "x-amzn-RequestId"
_CREDENTIAL: Final = re.compile(r"Credential=([^ ,]*?)/\d{8}/([\w-]{1,64})/", re.ASCII)
# The session token in Signature Versions 4 and 2, and the access key id in version 2.
_SECRET_PARAMETERS: Final = ("X-Amz-Security-Token", "SecurityToken", "AWSAccessKeyId")
_HOST: Final = re.compile(r"[\w.:\[\]-]{1,261}", re.ASCII)


def routes(responses: Responses, origin: str = "") -> list[Route]:
    """Return the dialect's routes. ``origin`` is the start of queue URLs; by default they follow the request."""
    handler = partial(_handle, responses, Shared(), origin)
    refusal_response = partial(_refusal_response, responses)
    posts = [Route("POST", path, handler, refusal_response, _secret_of) for path in PATHS]
    gets = [
        route._replace(method="GET", parameter="Action" * (route.path == "/")) for route in posts
    ]
    return posts + gets


def _credential_of(request: web.BaseRequest) -> tuple[str, str]:
    """Return the access key id and the region of a request that is signed with Signature Version 4."""
    authorization = request.headers.get("Authorization", "")
    if not authorization and request.rel_url.raw_query_string:
        authorization = "Credential=" + request.query.get("X-Amz-Credential", "")
    match = _CREDENTIAL.match(authorization, max(0, authorization.find("Credential=")))
    return (match[1], match[2]) if match else ("", DEFAULT_REGION)


def _secret_of(request: web.BaseRequest) -> str:
    secret = request.headers.get("X-Amz-Security-Token")
    if not secret and request.rel_url.raw_query_string:
        secret = next(filter(None, map(request.query.get, _SECRET_PARAMETERS)), "")
    return secret or _credential_of(request)[0]


def _check_not_a_link(request: web.BaseRequest, client: Client, action: str) -> None:
    """Raise ``AccessDenied`` for a GET that changes something and that a link could have caused."""
    if request.method != "GET" or action.startswith(("Get", "List")):
        return
    has_token = client.service.tenant != NO_TOKEN and _secret_of(request)
    if not (has_token or request.headers.get("Authorization", "").startswith("AWS")):
        reason = (
            "Without a token, this action needs POST, or a signature in the header Authorization."
        )
        raise SqsError("AccessDenied", reason, 403)


def _origin_of(request: web.BaseRequest) -> str:
    headers = request.headers
    is_secure = request.secure or headers.get("X-Forwarded-Proto") == "https"
    host = headers.get("Host", "")
    return f"{'https' if is_secure else 'http'}://{host if _HOST.fullmatch(host) else 'localhost'}"


def _has_form(request: web.BaseRequest) -> bool:
    """Decide by ``Content-Type``, because some clients send a form together with ``X-Amz-Target``."""
    return request.headers.get("Content-Type", "").lower().startswith(_FORM)


def _is_query_protocol(request: web.BaseRequest) -> bool:
    if request.method == "GET" or _has_form(request):
        return True
    return bool(request.rel_url.raw_query_string) and "Action" in request.query


def _form_of(request: web.BaseRequest, body: bytes) -> bytes:
    """Return the parameters of the query protocol, which can be in the URL, in the body, or in both."""
    in_url = request.rel_url.raw_query_string.encode(errors="surrogateescape")
    return b"&".join(filter(None, (in_url, body if _has_form(request) else b"")))


async def _handle(
    responses: Responses, shared: Shared, origin: str, request: web.BaseRequest, client: Client
) -> web.StreamResponse:
    body, headers = await client.body(), request.headers
    request_id, is_query = client.service.new_id(), _is_query_protocol(request)
    call = Call(
        shared=shared,
        service=client.service,
        # The SDK for PHP has its own name for this header.
        invocation_id=headers.get("amz-sdk-invocation-id")
        or headers.get("aws-sdk-invocation-id", ""),
        claimant=f"sqs@{request.remote}"[:MAX_CLAIMANT_BYTES],
        origin=origin or _origin_of(request),
        region=_credential_of(request)[1],
        is_small=len(body) <= MAX_BATCHED_BODY_BYTES,
        trace_header=headers.get("X-Amzn-Trace-Id", ""),
    )
    try:
        body = _form_of(request, body) if is_query else body
        name, document = parse(body, headers.get("X-Amz-Target", ""), is_query=is_query)
        _check_not_a_link(request, client, name)
        if isinstance(document, QueueRequest) and not document.queue_url:
            document.queue_url = request.rel_url.raw_path.removesuffix("/")
        with audit.Line(call.service, name, document) if name in audit.ACTIONS else nullcontext():
            reply = await ACTIONS[name].run(call, document)
    except SqsError as error:
        return _error_response(responses, request, error, {_REQUEST_ID: request_id})
    content = (
        query_protocol.render(name, reply, request_id) if is_query else msgspec.json.encode(reply)
    )
    if len(content) > MAX_UNCOUNTED_BYTES:
        # A refused receive is safe to retry, like one whose response is lost.
        client.response_memory.grow(len(content))
    return responses.raw(content, XML if is_query else JSON, headers={_REQUEST_ID: request_id})


def _refusal_response(
    responses: Responses, request: web.BaseRequest, refusal: Refusal
) -> web.StreamResponse:
    headers = retry_headers(refusal.problem())
    if refusal.retry_after_ms is not None:  # without it, SDKs use up their attempts at once
        headers["x-amz-retry-after"] = str(refusal.retry_after_ms)
    return _error_response(responses, request, error_of(refusal), headers)


def _error_response(
    responses: Responses, request: web.BaseRequest, error: SqsError, headers: dict[str, str]
) -> web.StreamResponse:
    if _is_query_protocol(request):
        content = query_protocol.render_error(error, headers.get(_REQUEST_ID, ""))
        return responses.raw(content, XML, status=error.status, headers=headers)
    # From this header, SDKs take the code that applications written for the query protocol compare with.
    headers["x-amzn-query-error"] = f"{error.code};{error.fault}"
    document = {"__type": f"com.amazonaws.sqs#{error.name}", "message": error.message}
    return responses.raw(msgspec.json.encode(document), JSON, status=error.status, headers=headers)

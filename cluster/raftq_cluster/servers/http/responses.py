"""Build responses with the headers that every response must have.

Makes aiohttp responses from documents and refusals, and plain bytes for connections that are refused before a request
is read. Knows nothing of routes. Source: RFC 9110, RFC 9457.
"""

import time
from collections.abc import Callable, Mapping
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from math import ceil
from types import MappingProxyType
from typing import Final

from aiohttp import HttpVersion, HttpVersion11, web

from raftq.wire.documents import ProblemDetails
from raftq.wire.formats import MEDIA_TYPE, PROBLEM_TYPE, encode
from raftq_cluster.service.refusals import Refusal

# The value of the ``Server`` header. It has no version number, because only operators should learn the version.
SERVER: Final = "raftq"
STALE: Final = {"X-Raftq-Consistency": "stale"}  # marks a response that may be out of date
_RETRY_LATER: Final = frozenset((429, 503))
# A body up to this size is joined with the headers and sent in one write. A longer body is written separately, because
# a second system call is cheaper than copying the body.
MAX_COPIED_BYTES: Final = 64 * 1024
CHALLENGE: Final = 'Bearer realm="raftq"'  # the value of WWW-Authenticate (RFC 6750)
_REASONS: Final = {status.value: status.phrase for status in HTTPStatus}


class BufferedResponse(web.StreamResponse):
    """A response with a complete body, which it writes directly to the connection.

    ``web.Response`` takes nearly half of the CPU time that aiohttp needs for a request (``scripts/bench http-cpu``). So
    this class implements only the methods that aiohttp calls, and skips the constructor of its base class.
    """

    status: int = 0
    keep_alive: bool | None = None

    def __init__(self, status: int, header_lines: str, body: bytes) -> None:
        self.status = status
        self._header_lines = header_lines
        self._payload = body

    def force_close(self) -> None:
        self.keep_alive = False

    async def prepare(self, request: web.BaseRequest) -> None:
        """Send the head and the body."""
        if self.keep_alive is None:
            self.keep_alive = request.keep_alive
        body = self._payload
        start = _start_of_head(request.version, self.status, self.keep_alive, int(time.time()))
        head = f"{start}{self._header_lines}Content-Length: {len(body)}\r\n\r\n".encode()
        if request.method == "HEAD":
            body = b""
        if len(body) > MAX_COPIED_BYTES:
            await request.writer.write(head)
            await request.writer.write_eof(body)
        else:
            await request.writer.write_eof(head + body)

    async def write_eof(self, data: bytes = b"") -> None:
        """Do nothing, because :meth:`prepare` has already sent the whole response."""


class Responses:
    """Makes the responses of one node. ``index`` returns the log index that the node has applied."""

    def __init__(self, node_id: str, index: Callable[[], int]) -> None:
        self._index = index
        self._headers = {
            "X-Raftq-Node": node_id,
            "Cache-Control": "no-store",
            "Server": SERVER,
            "Cross-Origin-Resource-Policy": "same-origin",  # other sites cannot embed responses
            # Forbid framing, because another site could load a response in a frame to tell a success from an error.
            "X-Frame-Options": "DENY",
            "X-Content-Type-Options": "nosniff",
        }
        self._header_lines = _header_lines(self._headers)

    def document(self, index: int, document: object) -> BufferedResponse:
        """Return a response with a document that reflects the state at the log index ``index``."""
        return self.raw(encode(document), MEDIA_TYPE, index=index)

    def raw(
        self,
        body: bytes,
        content_type: str,
        *,
        status: int = 200,
        index: int | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> BufferedResponse:
        """Return a response with this body. ``index`` defaults to the log index that this node has applied."""
        lines = _header_lines({**self._headers, **headers}) if headers else self._header_lines
        applied = self._index() if index is None else index
        first = f"X-Raftq-Index: {applied}\r\nContent-Type: {content_type}\r\n"
        return BufferedResponse(status, first + lines, body)

    def streaming(
        self, content_type: str, headers: Mapping[str, str] = MappingProxyType({})
    ) -> web.StreamResponse:
        """Return a streaming response, which the caller must prepare and write."""
        all_headers = self._all_headers({"Content-Type": content_type, **headers})
        return web.StreamResponse(headers=all_headers)

    def empty(self, status: int, headers: Mapping[str, str]) -> web.Response:
        """Return a response without a body."""
        return web.Response(status=status, headers=self._all_headers(headers))

    def problem(
        self, refusal: Refusal, headers: Mapping[str, str] | None = None
    ) -> BufferedResponse:
        """Return a response with the problem document for a refusal."""
        problem = refusal.problem()
        index = problem.index if isinstance(problem.index, int) else None
        return self.raw(
            encode(problem),
            PROBLEM_TYPE,
            status=problem.status,
            index=index,
            headers={**retry_headers(problem), **(headers or {})},
        )

    def final_response(self, refusal: Refusal) -> bytes:
        """Return the raw bytes of an error response with ``Connection: close``, to write directly to a transport."""
        problem = refusal.problem()
        body = encode(problem)
        headers = {
            "Content-Type": PROBLEM_TYPE,
            "Content-Length": str(len(body)),
            "Connection": "close",
            **retry_headers(problem),
        }
        lines = _header_lines(self._all_headers(headers))
        return f"HTTP/1.1 {problem.status} {problem.title}\r\n{lines}\r\n".encode() + body

    def _all_headers(self, headers: Mapping[str, str]) -> dict[str, str]:
        return {"X-Raftq-Index": str(self._index()), **self._headers, **headers}


def _header_lines(headers: Mapping[str, str]) -> str:
    return "".join(f"{name}: {value}\r\n" for name, value in headers.items())


@lru_cache(maxsize=16)
def _start_of_head(version: HttpVersion, status: int, keep_alive: bool, now_s: int) -> str:
    """Return the status line, and the headers ``Date`` and ``Connection``."""
    lines = (
        f"HTTP/{version.major}.{version.minor} {status} {_REASONS[status]}\r\n"
        f"Date: {formatdate(now_s, usegmt=True)}\r\n"
    )
    # The header ``Connection`` is needed only to depart from the default of the client's HTTP version.
    if keep_alive != (version == HttpVersion11):
        lines += f"Connection: {'keep-alive' if keep_alive else 'close'}\r\n"
    return lines


def retry_headers(problem: ProblemDetails) -> dict[str, str]:
    """Return the header that tells a client how to retry: WWW-Authenticate, Accept, or Retry-After (in seconds)."""
    if problem.status == 401:
        return {"WWW-Authenticate": CHALLENGE}
    if problem.status == 415:
        return {"Accept": MEDIA_TYPE}
    if problem.status not in _RETRY_LATER or not isinstance(problem.retry_after_ms, int):
        return {}
    return {"Retry-After": str(max(1, ceil(problem.retry_after_ms / 1_000)))}

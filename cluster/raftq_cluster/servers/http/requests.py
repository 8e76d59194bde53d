"""Read the document of a request: body, query, path and idempotency key, each within its limits.

Invalid input raises a ``Refusal`` with a stable code. Source: RFC 9110 (body headers), RFC 3986 (percent-encoding).

The headers of every request are looked up by lowercase names, which takes a third of the time.
"""

from collections.abc import Container, Mapping
from functools import cache
from typing import Any, Final, TypeVar
from urllib.parse import parse_qsl, unquote_to_bytes

import msgspec
from aiohttp import web

from raftq.wire.formats import MEDIA_TYPE, bad_field
from raftq_cluster.service.checks.names import check_key
from raftq_cluster.service.refusals import Refusal, over_limit, refusal_of_document

T = TypeVar("T")

MAX_NAME_CHARS_SHOWN: Final = 100  # an error quotes at most this much of a parameter's name
KEY_HEADER: Final = "Idempotency-Key"
_KEY_HEADER_LOWERCASE: Final = KEY_HEADER.lower()
KEY_FIELD: Final = "idempotency_key"
# The values that ``read_flags`` accepts. A flag without a value, such as ``?paused``, is true.
BOOLEAN_VALUES: Final = {"true": True, "false": False, "": True}
# The most parameters in a query string: twice the number of ids that a listing may name.
MAX_PARAMETERS: Final = 2_000


def require_json(request: web.BaseRequest) -> None:
    """Check that ``Content-Type`` names JSON in UTF-8.

    An HTML form cannot send that type, so this check also blocks forms on other websites (CSRF).

    Raises:
        Refusal: ``unsupported_media_type`` if the header is missing, or names another media type or charset.
    """
    content_type = request.headers.get("content-type", "")
    if content_type == MEDIA_TYPE:
        return
    media_type, *parameters = (part.strip() for part in content_type.lower().split(";"))
    charsets = {
        parameter.partition("=")[2].strip(' "')
        for parameter in parameters
        if parameter.startswith("charset")
    }
    if media_type != MEDIA_TYPE or charsets - {"utf-8", "utf8"}:
        given = f", not {content_type[:100]!a}" if content_type else ""
        raise Refusal("unsupported_media_type", f"Content-Type must be {MEDIA_TYPE}{given}")


def read_query(
    raw_query: str, type_: type[T], fields: Mapping[str, bool], fixed: Mapping[str, str]
) -> T:
    """Decode a query string into a document.

    The argument ``fields`` is the result of :func:`document_fields` for ``type_``. The argument ``fixed`` holds the
    fields that come from the URL's path. A query parameter can be repeated only if its field is a list.

    Raises:
        Refusal: ``bad_request`` if the query is not percent-encoded UTF-8, or ``invalid`` if a parameter is unknown, is
            wrongly repeated, or has an invalid value.
    """
    values: dict[str, Any] = dict(fixed)
    for name, value in query_parameters(raw_query):
        if name not in fields or name in fixed:
            raise unknown_parameter(name)
        is_list = fields[name]
        if is_list:
            values.setdefault(name, []).append(value)
        elif name in values:
            raise Refusal("invalid", f"{name} is given more than once", field=name)
        else:
            values[name] = value
    try:
        return msgspec.convert(values, type_, strict=False)
    except msgspec.ValidationError as error:
        raise refusal_of_document(bad_field(str(error), type_)) from None


def read_flags(raw_query: str, known: Container[str]) -> frozenset[str]:
    """Return the boolean parameters that are true: ``?paused`` or ``?paused=true``, but not ``?paused=false``.

    Raises:
        Refusal: ``invalid`` if a parameter is not in ``known``, is repeated, or has a value that is not a boolean.
    """
    parameters: dict[str, str] = {}
    for name, value in query_parameters(raw_query):
        if name not in known:
            raise unknown_parameter(name)
        if name in parameters:
            raise Refusal("invalid", f"{name} is given more than once", field=name)
        parameters[name] = value
        if value not in BOOLEAN_VALUES:
            raise Refusal("invalid", f"{name} must be true or false", field=name)
    return frozenset(name for name, value in parameters.items() if BOOLEAN_VALUES[value])


def query_parameters(raw_query: str) -> list[tuple[str, str]]:
    """Return the decoded parameters of a query string, in order.

    Raises:
        Refusal: ``bad_request`` if the query is not percent-encoded UTF-8, or ``too_large`` if it has more than
            ``MAX_PARAMETERS`` parameters.
    """
    if not raw_query:
        return []
    try:
        return parse_qsl(
            raw_query, keep_blank_values=True, errors="strict", max_num_fields=MAX_PARAMETERS
        )
    except UnicodeError:
        raise Refusal("bad_request", "the query is not percent-encoded UTF-8") from None
    except ValueError:
        raise over_limit(
            "too_large", "the query is too long", "max_parameters", MAX_PARAMETERS
        ) from None


def unknown_parameter(name: str, why: str = "") -> Refusal:
    """Return the error for an unknown query parameter. Ignoring the parameter instead could hide a typo."""
    shown = name[:MAX_NAME_CHARS_SHOWN]
    detail = f"there is no query parameter {shown!r}"
    return Refusal("invalid", f"{detail}: {why}" if why else detail, field=shown)


@cache
def document_fields(type_: type) -> dict[str, bool]:
    """Return a mapping from each field name of a document type to whether that field is a list."""
    return {
        field.encode_name: isinstance(field.type, msgspec.inspect.ListType)
        for field in msgspec.inspect.type_info(type_).fields  # type: ignore[attr-defined]
    }


def path_segments(request: web.BaseRequest) -> list[str]:
    """Return the decoded segments of the path: ``/v1/tasks/a%2Fb`` has the last segment ``a/b``.

    Raises:
        Refusal: ``bad_request``: the path is not percent-encoded UTF-8.
    """
    raw = request.rel_url.raw_path.encode("utf-8", "surrogateescape")
    try:
        return [unquote_to_bytes(segment).decode() for segment in raw.split(b"/")[1:]]
    except UnicodeDecodeError:
        raise Refusal("bad_request", "the path is not percent-encoded UTF-8") from None


def take_key_header(request: web.BaseRequest, document: Any) -> None:
    """Fill a document's idempotency key from the header, if there is one.

    Raises:
        Refusal: ``invalid`` if the header is empty or repeated, has a character that is not allowed, or differs from a
            key that the document already has. The code is ``too_large`` if the key is too long.
    """
    keys = request.headers.getall(_KEY_HEADER_LOWERCASE, None)
    if keys is None:
        return
    key = keys[0]
    if len(keys) > 1 or not key or not key.isascii():
        raise Refusal("invalid", f"{KEY_HEADER} must be given once, in ASCII", field=KEY_HEADER)
    check_key(key, KEY_HEADER)
    if document.idempotency_key not in ("", key):
        raise Refusal(
            "invalid", f"{KEY_HEADER} and the document's idempotency_key differ", field=KEY_HEADER
        )
    document.idempotency_key = key

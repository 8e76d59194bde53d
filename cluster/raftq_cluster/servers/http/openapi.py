"""Generate the OpenAPI 3.1 document from the route table and the request and response types.

The output is deterministic, byte for byte. HTTP statuses and error codes come from ``raftq.wire.codes``, and schemas
from msgspec. Source: OpenAPI 3.1.0, RFC 9457.
"""

import sys
from collections.abc import Iterable, Iterator
from functools import cache
from inspect import cleandoc
from typing import Any, Final, TypeAlias

import msgspec

from raftq.wire.codes import CODES
from raftq.wire.documents import Document, ProblemDetails, Reply
from raftq.wire.formats import MEDIA_TYPE, PROBLEM_TYPE
from raftq.wire.verbs import VerbSpec
from raftq_cluster.apis.verbs import VERBS
from raftq_cluster.servers.http.events import MEDIA_TYPE as STREAM
from raftq_cluster.servers.http.examples import EXAMPLES
from raftq_cluster.servers.http.requests import (
    BOOLEAN_VALUES,
    KEY_FIELD,
    KEY_HEADER,
    document_fields,
)
from raftq_cluster.servers.http.routes import ROUTES, OperatorRoute

Json: TypeAlias = dict[str, Any]

API_VERSION: Final = "1.0"
_TOKEN: Final = "token"  # noqa: S105 - the name of a security scheme, not a secret
# In OpenAPI, the entry ``{}`` makes the token optional. A node without a tokens file needs no token.
_SECURITY: Final[list[Json]] = [{_TOKEN: []}, {}]
_FLAG_SCHEMA: Final[Json] = {"type": "string", "enum": list(BOOLEAN_VALUES)}
_REF: Final = "#/components/schemas/{name}"
_BASE64_PATTERN: Final = "^(?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$"
# The pattern for names, such as queues and ids: no spaces or control characters. The node also refuses Unicode's other
# unprintable characters. The pattern omits that rule, because OpenAPI tools have no common syntax for it.
_NAME_PATTERN: Final = r"^[^\u0000- \u007f-\u00a0\u00ad]*$"
# By schema name, the pairs of fields of which at most one may be given.
_EXCLUSIVE: Final = {
    "Insert": (("at", "delay_ms"), ("value", "value_b64")),
    "Change": (
        ("at", "delay_ms"),
        ("at", "lease_ms"),
        ("delay_ms", "lease_ms"),
        ("value", "value_b64"),
    ),
    "JobCompletion": (("result", "error"),),
    "DocInsert": (("value", "value_b64"),),
    "DocChange": (("value", "value_b64"),),
}
# By schema name, the fields that cannot be combined with "after". A task that waits for other tasks cannot also have an
# arrival time or a lease.
_NOT_WITH_AFTER: Final = {
    "Insert": ("at",),
    "Change": ("at", "lease_ms"),
    "StartWorkflowRequest": ("at",),
}
_NAME_FIELDS: Final = frozenset(
    (
        "queue",
        "queues",
        "id",
        "ids",
        "to",
        "claimant",
        "by",
        "pattern",
        "keys",
        "idempotency_key",
        "namespace",
        "after",
        "group",
        "workflow",
    )
)
_PARTS: Final = (  # a modification needs at least one of these lists
    "inserts", "changes", "deletes", "depends", "completions",
    "doc_inserts", "doc_changes", "doc_deletes", "doc_depends", "doc_leases",
)  # fmt: skip
_DESCRIPTION: Final = """
A distributed task queue, replicated with Raft. Any node of the cluster accepts any request. Times are
milliseconds since the epoch. Requests and responses are JSON. Errors are problem documents (RFC 9457) with
a stable `code`. If the node has a tokens file, every request needs the header `Authorization: Bearer TOKEN`, except
health checks and this document.

Later versions add fields to responses, and values to `code` and to the strings that have an `x-extensible-enum`, which
lists the known ones. Ignore an unknown field. Pass on an unknown value, and never take it for success.
"""


@cache
def openapi_document() -> Json:
    """Return the OpenAPI document. The result is cached, so callers must not modify it."""
    paths: Json = {}
    for route in ROUTES:
        operation = (
            _verb_operation(route) if isinstance(route, VerbSpec) else _operator_operation(route)
        )
        paths.setdefault(route.path, {})[route.method.lower()] = operation
    document = {
        "openapi": "3.1.0",
        "info": {
            "title": "raftq",
            "version": API_VERSION,
            "summary": "Claim and modify tasks, atomically, on any node of a cluster",
            "description": cleandoc(_DESCRIPTION),
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "tags": [
            {"name": "tasks", "description": "Claim, change and list tasks."},
            {
                "name": "operations",
                "description": "Members, backups, health checks, metrics, this document.",
            },
        ],
        "paths": paths,
        "components": {
            "schemas": _schemas(),
            "responses": _responses(),
            "headers": _headers(),
            "securitySchemes": {
                _TOKEN: {
                    "type": "http",
                    "scheme": "bearer",
                    "description": "A token from the node's tokens file, if it has one.",
                }
            },
        },
    }
    _add_integer_formats(document)
    return document


def _add_integer_formats(value: object) -> None:
    """Declare all integers as int64. Otherwise generators choose 32 bits, which cannot hold a timestamp."""
    if isinstance(value, dict):
        if value.get("type") == "integer":
            value["format"] = "int64"
        value = list(value.values())
    if isinstance(value, list):
        for child in value:
            _add_integer_formats(child)


_LAST_EVENT_ID: Final[Json] = {
    "name": "Last-Event-ID",
    "in": "header",
    "description": "For server-sent events: the id of the last event that you got. It overrides `after`.",
    "schema": {"type": "string"},
}


def _verb_operation(route: VerbSpec) -> Json:
    verb = VERBS[route.name]
    example = EXAMPLES[route.name]
    operation: Json = {
        "operationId": route.name,
        "tags": ["operations" if route.path.startswith("/v1/cluster") else "tasks"],
        "summary": route.summary,
        "description": _markdown(verb.request.__doc__ or ""),
        "security": _SECURITY,
    }
    if route.takes_body:
        if KEY_FIELD in document_fields(verb.request):
            operation["parameters"] = [_key_parameter(verb.request)]
        operation["requestBody"] = {
            "required": True,
            "content": _contents(verb.request.__name__, example.request),
        }
    elif parameters := _parameters(route):
        operation["parameters"] = parameters
    reply = _contents(verb.reply.__name__, example.reply)
    if route.streams:
        reply[STREAM] = {"schema": {"type": "string"}}
        operation["parameters"].append(_LAST_EVENT_ID)
    operation["responses"] = {
        "200": _response(_markdown(verb.reply.__doc__ or ""), reply),
        **_problems(route.errors),
    }
    return operation


def _operator_operation(route: OperatorRoute) -> Json:
    operation: Json = {
        "operationId": route.endpoint,
        "tags": ["operations"],
        "summary": route.summary,
        "responses": {
            "200": _operator_response(route),
            **_problems(route.errors),
        },
    }
    if route.needs_token:
        operation["security"] = _SECURITY
    if route.body_type:
        operation["requestBody"] = {
            "required": True,
            "content": {route.body_type: {"schema": {"type": "string", "format": "binary"}}},
        }
    if route.parameters:
        operation["parameters"] = [
            {"name": name, "in": "query", "description": text, "schema": _FLAG_SCHEMA}
            for name, text in route.parameters
        ]
    return operation


def _operator_response(route: OperatorRoute) -> Json:
    if route.reply is None:
        contents: Json = {media_type: {"schema": {}} for media_type in route.media_types}
        return _response(route.summary, contents)
    schema = {"$ref": _REF.format(name=route.reply.__name__)}
    contents = {MEDIA_TYPE: {"schema": schema}}
    return _response(_markdown(route.reply.__doc__ or ""), contents)


def _parameters(route: VerbSpec) -> list[Json]:
    """Return the OpenAPI parameters of a route that has no body: a path or query parameter per request field."""
    request_type = VERBS[route.name].request
    schema = _schemas_of(request_type)[request_type.__name__]
    required = schema.get("required", ())
    return [
        _query_parameter(name, field, is_required=name in required)
        if name not in route.path_fields
        else {"name": name, "in": "path", "required": True, "schema": field}
        for name, field in schema["properties"].items()
    ]


def _query_parameter(name: str, field: Json, *, is_required: bool) -> Json:
    parameter: Json = {"name": name, "in": "query", "schema": field}
    if is_required:
        parameter["required"] = True
    if field.get("type") == "array":
        parameter |= {"style": "form", "explode": True}
    return parameter


def _key_parameter(request_type: type) -> Json:
    field = _schemas_of(request_type)[request_type.__name__]["properties"][KEY_FIELD]
    return {
        "name": KEY_HEADER,
        "in": "header",
        "description": "Makes the request safe to retry: a retry with the same key is not applied again, "
        "and replays the original response. Equivalent to the field `idempotency_key`.",
        "schema": {
            "type": "string",
            "minLength": 1,
            "maxLength": field["maxLength"],
            "pattern": "^[!-~]+$",
        },
    }


def _problems(codes: Iterable[str]) -> Json:
    """Return one response for each HTTP status. Error codes with the same status share a response."""
    return {
        str(status): {"$ref": f"#/components/responses/{'.'.join(names)}"}
        for status, names in _by_status(codes).items()
    }


def _responses() -> Json:
    """Return the error responses to which ``_problems`` refers. Each is named after its codes, joined by dots."""
    content = {PROBLEM_TYPE: {"schema": {"$ref": _REF.format(name="ProblemDetails")}}}
    groups = {tuple(names) for route in ROUTES for names in _by_status(route.errors).values()}
    return {
        ".".join(names): _response(
            "; ".join(f"`{name}`: {CODES[name].title}" for name in names), content
        )
        for names in sorted(groups)
    }


def _by_status(codes: Iterable[str]) -> dict[int, list[str]]:
    """Group error codes by HTTP status. ``internal`` is added, because every route can return it."""
    by_status: dict[int, list[str]] = {}
    for name in dict.fromkeys((*codes, "internal")):
        by_status.setdefault(CODES[name].status, []).append(name)
    return dict(sorted(by_status.items()))


def _response(description: str, content: Json) -> Json:
    headers = {name: {"$ref": f"#/components/headers/{name}"} for name in _headers()}
    return {"description": description, "headers": headers, "content": content}


def _contents(schema: str, example: Json) -> Json:
    return {MEDIA_TYPE: {"schema": {"$ref": _REF.format(name=schema)}, "example": example}}


def _headers() -> Json:
    return {
        "X-Raftq-Index": {
            "description": "The log index that the response reflects.",
            "required": True,
            "schema": {"type": "integer", "minimum": 0},
        },
        "X-Raftq-Node": {
            "description": "The node that served the request.",
            "required": True,
            "schema": {"type": "string"},
        },
        "X-Raftq-Consistency": {
            "description": "`stale`: the response may be out of date, as the request allowed. Absent otherwise.",
            "schema": {"type": "string", "enum": ["stale"]},
        },
    }


def _schemas() -> Json:
    """Return the schemas of all request bodies and responses, sorted by name."""
    types: list[type] = [ProblemDetails]
    for route in ROUTES:
        if isinstance(route, VerbSpec):
            verb = VERBS[route.name]
            types.append(verb.reply)
            if route.takes_body:
                types.append(verb.request)
        elif route.reply is not None:
            types.append(route.reply)
    schemas = _schemas_of(*types)
    omitting_defaults = {*_types_omitting_defaults(Document), *_types_omitting_defaults(Reply)}
    for name in omitting_defaults & schemas.keys():
        for field in schemas[name]["properties"].values():
            # Remove the default, because code generators assume that a field with a default is always present.
            # Describe it instead, unless it is the obvious one: 0, false or empty.
            if default := field.pop("default", None):
                field["description"] = f"Default: {msgspec.json.encode(default).decode()}"
    return {name: schemas[name] for name in sorted(schemas)}


def _types_omitting_defaults(base: type[msgspec.Struct]) -> Iterator[str]:
    """Yield the names of the document types that omit fields with default values."""
    for document in base.__subclasses__():
        if document.__struct_config__.omit_defaults:
            yield document.__name__
        yield from _types_omitting_defaults(document)


def _schemas_of(*types: type) -> Json:
    """Return the JSON schemas of ``types`` and their nested types, adding constraints that msgspec cannot derive."""
    _, schemas = msgspec.json.schema_components(types, ref_template=_REF)
    # Replace Python's end-of-string anchor "\Z" in all patterns with "$", its equivalent in JSON Schema.
    schemas = msgspec.json.decode(msgspec.json.encode(schemas).replace(rb'\\Z"', b'$"'))
    for name, schema in schemas.items():
        # The names in ``TasksRequest`` get no pattern. There, an invalid queue or id is not an error, and just matches
        # nothing.
        validates_names = name != "TasksRequest"
        is_signal = "signal_id" in schema.get("properties", {})
        if "description" in schema:
            schema["description"] = _markdown(schema["description"])
        for field, field_schema in schema.get("properties", {}).items():
            # A signal's "by" gets no pattern, because it names a person and so can contain spaces.
            if not (is_signal and field == "by"):
                _add_patterns(field, field_schema, validates_names=validates_names)
        # Forbid invalid combinations of fields with "not". Listing the valid combinations would also work, but code
        # generators would turn such a list into a union type.
        if invalid := _invalid_combinations(name):
            schema["not"] = {"anyOf": invalid}
        # ``job_header`` is declared as raw JSON, for which msgspec generates no type. So add the type here.
        if name in ("Insert", "Change"):
            schema["properties"]["job_header"]["type"] = "object"
        # ``DocDepend`` has two required fields, plus either an id or a key. Demanding exactly three properties enforces
        # that choice.
        if name == "DocDepend":
            schema |= {"minProperties": 3, "maxProperties": 3}
    return dict(schemas)


def _invalid_combinations(name: str) -> list[Json]:
    """Return a schema for each combination of fields that the document type ``name`` does not allow."""
    invalid: list[Json] = [{"required": list(pair)} for pair in _EXCLUSIVE.get(name, ())]
    invalid += [
        {"required": [field, "after"], "properties": {"after": {"minItems": 1}}}
        for field in _NOT_WITH_AFTER.get(name, ())
    ]
    if name == "StartWorkflowRequest":
        invalid.append({"required": ["at", "delay_ms"], "properties": {"delay_ms": {"minimum": 1}}})
    if name == "ModifyRequest":
        invalid.append({"properties": {part: {"maxItems": 0} for part in _PARTS}})
    if name == "ModifyAndClaimRequest":
        for part, field, schema in (
            ("modify", "dry_run", {"const": True}),
            ("claim", "wait_ms", {"minimum": 1}),
        ):
            invalid.append(
                {"properties": {part: {"required": [field], "properties": {field: schema}}}}
            )
    return invalid


def _markdown(docstring: str) -> str:
    """Turn a docstring into Markdown."""
    return cleandoc(docstring).replace("``", "`")


def _add_patterns(field: str, schema: Json, *, validates_names: bool) -> None:
    """Add the patterns for base64 and for names, which msgspec's schema lacks."""
    if schema.get("contentEncoding") == "base64":
        schema["pattern"] = _BASE64_PATTERN
    # If the field is a list of names, the pattern belongs in the schema of its items.
    name_schema = schema.get("items", schema)
    # Add the pattern only to names in requests. They can be recognized by "maxLength", which names in responses lack.
    is_validated = "maxLength" in name_schema
    if is_validated and (field == "group" or (validates_names and field in _NAME_FIELDS)):
        name_schema.setdefault("pattern", _NAME_PATTERN)


def openapi_text() -> str:
    """Return the document as it is stored in the repository: indented, with a final line feed."""
    return msgspec.json.format(msgspec.json.encode(openapi_document()), indent=2).decode() + "\n"


if __name__ == "__main__":
    sys.stdout.write(openapi_text())

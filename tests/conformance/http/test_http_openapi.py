"""The OpenAPI document is valid, matches the code, and equals the committed copy."""

import re
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlencode

import msgspec
import pytest
from openapi_spec_validator import validate
from tests.support.in_process.http_node import serving

from raftq.wire.codes import CODES
from raftq.wire.formats import decode
from raftq.wire.verbs import VerbSpec
from raftq_cluster.apis.verbs import VERBS
from raftq_cluster.servers.http.examples import EXAMPLES
from raftq_cluster.servers.http.openapi import openapi_document, openapi_text
from raftq_cluster.servers.http.routes import ROUTES

pytestmark = [pytest.mark.memory_only, pytest.mark.needs_tools]


def document() -> Any:
    return msgspec.json.decode(openapi_text())


def objects(value: Any, path: str = "#") -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield every object in a JSON value, with its path."""
    if isinstance(value, dict):
        yield path, value
        for name, child in value.items():
            yield from objects(child, f"{path}/{name}")
    elif isinstance(value, list):
        for index, child in enumerate(value):
            yield from objects(child, f"{path}/{index}")


def query(parameters: dict[str, Any]) -> str:
    return urlencode(parameters, doseq=True).replace("=True", "=true").replace("=False", "=false")


def test_openapi_document_is_valid() -> None:
    validate(document())


@pytest.mark.asyncio
async def test_openapi_document_is_served() -> None:
    async with serving() as node, node.peer() as peer:
        answer = await peer.ask("GET", "/openapi.json")
    assert answer.headers["content-type"] == "application/json"
    assert answer.document() == document()


def test_openapi_describes_every_route() -> None:
    described = {
        (method.upper(), path)
        for path, methods in document()["paths"].items()
        for method in methods
    }
    assert described == {(route.method, route.path) for route in ROUTES}


def test_routes_declare_only_known_error_codes() -> None:
    assert {code for route in ROUTES for code in route.errors} <= CODES.keys()


def test_openapi_describes_every_error_code() -> None:
    described = {code for route in ROUTES for code in route.errors} | {"internal"}
    elsewhere = {"not_found", "method_not_allowed"}  # of addresses that the document does not have
    assert CODES.keys() - described == elsewhere


def test_authenticated_routes_declare_too_busy() -> None:
    silent = {
        route.path
        for route in ROUTES
        if (isinstance(route, VerbSpec) or route.needs_token) and "too_busy" not in route.errors
    }
    assert silent == set()


@pytest.mark.parametrize("verb", VERBS)
def test_openapi_examples_are_valid(verb: str) -> None:
    example = EXAMPLES[verb]
    decode(msgspec.json.encode(example.request), VERBS[verb].request)
    reply = decode(msgspec.json.encode(example.reply), VERBS[verb].reply)
    assert msgspec.json.decode(msgspec.json.encode(reply)) == example.reply


def test_openapi_document_is_deterministic() -> None:
    assert msgspec.json.encode(openapi_document()) == msgspec.json.encode(
        openapi_document.__wrapped__()
    )


def test_openapi_schema_titles_are_unique() -> None:
    """Generators name classes by it, and leave out the second one."""
    schemas = document()["components"]["schemas"]
    assert {name: schema["title"] for name, schema in schemas.items()} == {
        name: name for name in schemas
    }


def test_openapi_schemas_are_plain_objects() -> None:
    """From alternatives, generators make a union in which no field has its type."""
    for name, schema in document()["components"]["schemas"].items():
        assert schema["type"] == "object"
        assert not schema.keys() & {"allOf", "anyOf", "oneOf"}, name


def test_openapi_integers_have_64_bits() -> None:
    """Without a format, Go and Java clients get 32 bits, which cannot hold a timestamp."""
    integers = {path: it for path, it in objects(document()) if it.get("type") == "integer"}
    assert "#/components/schemas/Task/properties/at" in integers
    assert [path for path, it in integers.items() if it.get("format") != "int64"] == []
    assert [path for path, it in integers.items() if it.get("maximum", 0) >= 2**63] == []


def test_openapi_arrays_are_not_tuples() -> None:
    """openapi-python-client refuses the whole document if a wire type has a tuple of fixed length."""
    assert [path for path, it in objects(document()) if "prefixItems" in it] == []


@pytest.mark.asyncio
async def test_openapi_parameter_defaults_are_accepted() -> None:
    """Generated clients send the default of every query parameter that the caller has not set."""
    async with serving() as node, node.peer() as peer:
        for path, methods in document()["paths"].items():
            defaults = {
                parameter["name"]: parameter["schema"]["default"]
                for parameter in methods.get("get", {}).get("parameters", ())
                if parameter["schema"].get("default") is not None
            }
            if not defaults:
                continue
            example = EXAMPLES[methods["get"]["operationId"]].request
            given = {
                name: value
                for name, value in example.items()
                if name != "wait_ms" and f"{{{name}}}" not in path
            }
            target = re.sub(r"{\w+}", "x", path)
            plain = await peer.ask("GET", f"{target}?{query(given)}")
            explicit = await peer.ask("GET", f"{target}?{query(defaults | given)}")
            assert explicit.status == plain.status != 400, (path, explicit.body)


def test_openapi_optional_fields_have_no_default() -> None:
    """openapi-typescript takes a field with a default for one that is always there."""
    schemas = document()["components"]["schemas"]
    for name in ("ClaimRequest", "ModifyRequest", "Insert", "ConfigureRequest", "Event"):
        for field, schema in schemas[name]["properties"].items():
            assert "default" not in schema, (name, field)
    assert schemas["ClaimRequest"]["properties"]["lease_ms"]["description"] == "Default: 30000"


def test_openapi_responses_list_no_code_twice() -> None:
    for name in document()["components"]["responses"]:
        codes = name.split(".")
        assert len(codes) == len(set(codes))


def test_each_group_parameter_excludes_names_that_the_node_refuses() -> None:
    patterns = {
        path: parameter["schema"].get("pattern", "")
        for path, methods in document()["paths"].items()
        for parameter in methods.get("get", {}).get("parameters", ())
        if parameter.get("name") == "group"
    }
    assert "/v1/history" in patterns
    assert [path for path, pattern in patterns.items() if re.match(pattern, "a b")] == []

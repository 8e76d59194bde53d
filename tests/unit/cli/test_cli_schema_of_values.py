"""``raftq schema`` describes the JSON that Python writes. ``tests/typescript`` checks the same values with ``tsc``."""

import json
from types import SimpleNamespace
from typing import Any

import pytest
from jsonschema import Draft202012Validator
from tests.support.apps.written import CASES, Written, written
from tests.support.client.raftq_command import invoke

pytestmark = pytest.mark.needs_tools


@pytest.fixture(scope="module")
def schema() -> Any:
    ran = invoke(SimpleNamespace(connect=None), "schema", "tests.support.apps.written")
    assert (ran.code, ran.err) == (0, "")
    return json.loads(ran.out)


@pytest.fixture(scope="module")
def stored() -> dict[str, Written]:
    return dict(written())


def part_of(schema: Any, function: str, name: str) -> Any:
    part = schema["properties"][f"/written/{function}"]["properties"][name]
    return part | {"$defs": schema["$defs"]}


@pytest.mark.parametrize("name", CASES)
def test_schema_accepts_what_python_writes(schema: Any, stored: Any, name: str) -> None:
    it, result = stored[name], part_of(schema, name, "result")
    pairs = [(it.external_args, part_of(schema, f"{name}_external", "args"))]
    pairs += [(it.result, result), (it.reply, result)]
    if name != "serializer":  # the other two say what Python reads, which has other types here
        pairs += [(it.args, part_of(schema, name, "args")), (it.signal, it.signal_schema)]
    for value, part in pairs:
        Draft202012Validator(part).validate(value)


def test_schema_omits_computed_field(schema: Any) -> None:
    name = part_of(schema, "invoice", "result")["additionalProperties"]["$ref"].split("/")[-1]
    assert list(schema["$defs"][name]["properties"]) == ["net", "number", "note"]
    assert schema["$defs"][name]["required"] == ["net", "number"]


def test_schema_requires_tag_that_has_default(schema: Any) -> None:
    assert sorted(schema["$defs"]["Down"]["required"]) == ["probe", "type"]


def test_schema_tells_text_from_base64(schema: Any, stored: Any) -> None:
    body = schema["$defs"]["Upload"]["properties"]["body"]
    assert (stored["upload"].result["body"], body["description"]) == ("hi", "UTF-8, not Base64")
    assert stored["bare_bytes"].result == "+/8="
    assert part_of(schema, "bare_bytes", "result")["contentEncoding"] == "base64"
    assert stored["bytes_in_union"].result == "-_8="
    assert part_of(schema, "bytes_in_union", "result")["anyOf"][0]["format"] == "base64url"

"""Writes the reference pages of the manual, ``docs/reference/``, from the code that they describe.

Run it as ``scripts/generate reference``. A test compares the pages with what this program writes.
"""

import inspect
import json
from collections.abc import Iterable, Iterator
from dataclasses import fields
from pathlib import Path
from typing import Any, Final, get_type_hints

import click

import python_reference
from raftq.cli.commands import BranchingSubcommand, Entry, LazyGroup, Subcommand, load
from raftq.cli.main import root
from raftq.wire.codes import CODES
from raftq.wire.events import MEANINGS
from raftq.wire.names import MAX_GROUP_BYTES, MAX_QUEUE_BYTES
from raftq_cluster.config.settings import OPTIONS, Option
from raftq_cluster.core.handlers.claim import MAX_CLAIM_BYTES
from raftq_cluster.core.tables.docs import MAX_EMPTY_SETS
from raftq_cluster.core.tables.idempotency import MAX_KEY_BYTES as MAX_STORED_KEY_BYTES
from raftq_cluster.core.tables.settings import MAX_PATTERNS, MAX_SQS_QUEUES
from raftq_cluster.servers.http.limits import MAX_HEADER_BYTES
from raftq_cluster.servers.http.openapi import openapi_document, openapi_text
from raftq_cluster.servers.http.requests import MAX_PARAMETERS
from raftq_cluster.service.checks import names
from raftq_cluster.service.limits import Limits

Json = dict[str, Any]

DOCS: Final = Path(__file__).resolve().parents[2] / "docs"
GENERATED: Final = "<!-- Written by scripts/generate reference: do not edit. -->"
_HTTP: Final = """# Reference: HTTP requests

{generated}

[The HTTP API](../http.md) explains how to use these requests. A field in **bold** is required. `/openapi.json` of each
node has the same in OpenAPI 3.1, with the types of all responses.
"""
_SETTINGS: Final = """# Reference: settings of a node

{generated}

`--data-dir DIR` is also the variable `RAFTQ_DATA_DIR` and `data-dir = "DIR"` in `raftq.toml`.
[Configuration](../operations.md#configuration) explains which takes precedence. SIZE is a number of bytes, or a number
with `KiB`, `MiB` or `GiB`.
"""
_LIMITS: Final = """## Limits

If a request exceeds a limit, it is refused, and the error has the name and the value of the limit. The limits above
are flags, so `--max-body-bytes` is `max_body_bytes` in an error. These cannot be changed:
"""
_COMMANDS: Final = """# Reference: the raftq command

{generated}

`raftq COMMAND --help` shows the same. [The raftq command](../cli.md) explains queues, targets, times and exit codes.
"""


_FIXED: Final = {
    "max_queue_name_bytes": (MAX_QUEUE_BYTES, "the name of a queue; printable and without spaces"),
    "max_id_bytes": (names.MAX_ID_BYTES, "an id; printable and without spaces; for a task, not `.` or `..`"),
    "max_claimant_bytes": (names.MAX_CLAIMANT_BYTES, "the name of a claimant; printable and without spaces"),
    "max_group_bytes": (MAX_GROUP_BYTES, "the name of a group; printable and without spaces"),
    "max_key_bytes": (names.MAX_KEY_BYTES, "an idempotency key; printable and without spaces"),
    "max_namespace_bytes": (names.MAX_NAMESPACE_BYTES, "the name of a namespace; printable and without spaces"),
    "max_doc_key_bytes": (names.MAX_DOC_KEY_BYTES, "the key of a doc; any text without NUL"),
    "max_claim_bytes": (
        MAX_CLAIM_BYTES, "the docs in the response to a claim of docs: their values, and 350 bytes for each"
    ),
    "max_settings": (MAX_PATTERNS, "patterns that have queue settings, such as limits or a pause, in one shard"),
    "max_sqs_queues": (MAX_SQS_QUEUES, "SQS queues, each of which counts toward `max_settings`"),
    "max_empty_sets": (MAX_EMPTY_SETS, "sets without docs that are locked, or were locked recently"),
    "max_stored_key_bytes": (
        MAX_STORED_KEY_BYTES,
        (
            "memory for idempotency keys and their stored responses."
            " Above it, only inserts are refused, and everything at twice as much"
        ),
    ),
    "max_header_bytes": (MAX_HEADER_BYTES, "one HTTP header of a request"),
    "max_parameters": (MAX_PARAMETERS, "query parameters of a request"),
}  # fmt: skip
"""Limits that are not configurable: their values, and what they limit."""


_PYTHON: Final = """# Reference: Python

{generated}

Import these names from `raftq`. A prefix names a submodule: `testing.ManualClock` is in `raftq.testing`.
[The Python client](../client.md), [workers](../worker.md), [jobs](../jobs.md) and [workflows](../workflows.md)
explain how to use them.

A field whose type includes `UnsetType` is `msgspec.UNSET`, which is false, if it has no value.
"""
_COMMON: Final[frozenset[str]] = frozenset({"--output", "--columns"})


def pages() -> Iterator[tuple[str, str]]:
    """Return the path of each generated file below ``docs``, and its text."""
    yield "openapi.json", openapi_text()
    yield "reference/http.md", _page(_HTTP, _requests(openapi_document()))
    yield "reference/settings.md", _page(_SETTINGS, _settings())
    yield "reference/commands.md", _page(_COMMANDS, _commands(root))
    yield "reference/python.md", _page(_PYTHON, python_reference.lines())


def _page(head: str, lines: Iterable[str]) -> str:
    return head.format(generated=GENERATED) + "\n" + "\n".join(lines).rstrip("\n") + "\n"


def _table(heads: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> Iterator[str]:
    made = [f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in row)} |" for row in rows]
    if made:
        yield from (f"| {' | '.join(heads)} |", "|" + "---|" * len(heads), *made, "")


def _requests(document: Json) -> Iterator[str]:
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            yield from (f"## {method.upper()} {path}", "", operation["summary"] + ".", "")
            if text := operation.get("description", ""):
                yield from (text, "")
            yield from _table(("field", "value"), _request_fields(document, operation))
            for content in operation.get("requestBody", {}).get("content", {}).values():
                if "example" in content:
                    yield from ("```json", json.dumps(content["example"]), "```", "")
                    break
    yield from _parts(document)
    yield from (
        "## Events",
        "",
        "`by` is the client that did it, and `error` the first line of an error.",
        "",
    )
    yield from _table(
        ("kind", "what has happened"), ((f"`{kind}`", text) for kind, text in MEANINGS.items())
    )
    yield from (
        "## Errors",
        "",
        "The body of an error is a problem document (RFC 9457) with one of these codes.",
        "",
    )
    yield from _table(
        ("status", "code", "retryable", "meaning"),
        (
            (str(code.status), f"`{code.name}`", "yes" if code.retryable else "no", code.title)
            for code in CODES.values()
        ),
    )


def _parts(document: Json) -> Iterator[str]:
    """Yield a section with the fields of each object type that occurs in a list within a request."""
    schemas = document["components"]["schemas"]
    names = {
        field["items"]["$ref"].rpartition("/")[2]
        for name, schema in schemas.items()
        if name.endswith("Request")
        for field in schema["properties"].values()
        if "$ref" in field.get("items", {})
    }
    for name in sorted(names):
        schema = schemas[name]
        yield from (f"## {name}", "", schema["description"], "")
        yield from _table(("field", "value"), _fields(schema))


def _fields(schema: Json) -> Iterator[tuple[str, str]]:
    for name, field in schema["properties"].items():
        yield _field(name, field, name in schema.get("required", ()))


def _request_fields(document: Json, operation: Json) -> Iterator[tuple[str, str]]:
    for parameter in operation.get("parameters", ()):
        if parameter["in"] != "header":
            yield _field(parameter["name"], parameter["schema"], parameter.get("required", False))
    content = operation.get("requestBody", {}).get("content", {}).get("application/json", {})
    reference = content.get("schema", {}).get("$ref", "")
    if reference:
        yield from _fields(document["components"]["schemas"][reference.rpartition("/")[2]])


def _field(name: str, schema: Json, is_required: bool) -> tuple[str, str]:
    text = "; ".join(part for part in (_type(schema), schema.get("description", "")) if part)
    return f"**`{name}`**" if is_required else f"`{name}`", text


def _type(schema: Json) -> str:
    match schema:
        case {"$ref": reference}:
            text = reference.rpartition("/")[2]
        case {"enum": words} | {"x-extensible-enum": words}:
            text = " or ".join(f"`{word}`" for word in words)
        case {"anyOf": parts}:
            text = " or ".join(_type(part) for part in parts)
        case {"items": items}:
            most = f"up to {schema['maxItems']:,} of" if "maxItems" in schema else "list of"
            text = f"{most} {_type(items)}"
        case {"minimum": least, "maximum": most}:
            text = f"{least:,} to {most:,}"
        case {"maxLength": most}:
            text = f"up to {most} characters"
        case _:
            text = schema.get("type", "any JSON value")
    return str(text)


def _settings() -> Iterator[str]:
    yield from _table(
        ("flag", "default", "meaning"),
        ((f"`{_flag(option)}`", _default(option), option.help) for option in OPTIONS.values()),
    )
    yield _LIMITS
    hints = get_type_hints(Limits, include_extras=True)
    of_a_node = {
        field.name: (field.default, hints[field.name].__metadata__[0])
        for field in fields(Limits)
        if field.name not in OPTIONS
    }
    if ambiguous := of_a_node.keys() & _FIXED.keys():
        raise ValueError(f"two limits have the same name: {sorted(ambiguous)}")
    yield from _table(
        ("name", "limit", "what it limits"),
        ((f"`{name}`", f"{most:,}", text) for name, (most, text) in (of_a_node | _FIXED).items()),
    )


def _flag(option: Option) -> str:
    words = option.metavar or "|".join(option.choices)
    return option.flag if option.takes_no_value else f"{option.flag} {words}"


def _default(option: Option) -> str:
    return "" if option.default in ("", False) else f"`{option.format_value(option.default)}`"


def _commands(group: LazyGroup) -> Iterator[str]:
    common = _COMMON.union(*(param.opts for param in group.params))
    yield from ("## Options of most commands", "")
    put = load(Entry("put", ""))
    yield from _options([*group.params, *(p for p in put.params if _COMMON.intersection(p.opts))])
    for title, section in group.sections.items():
        yield from (f"## {title}", "")
        for name in section:
            command = group.get_command(click.Context(group), name)
            assert command is not None
            yield from _command(f"raftq {name}", command, common)


def _command(path: str, command: click.Command, common: frozenset[str]) -> Iterator[str]:
    context = click.Context(command, info_name=path)
    usage = " ".join(["", *command.collect_usage_pieces(context)])
    yield from (
        f"### {path}",
        "",
        f"`{path}{usage}`",
        "",
        inspect.cleandoc(command.help or "").replace("\b\n", ""),
        "",
    )
    if isinstance(command, Subcommand) and command.examples:
        yield from (*(f"    {example}" for example in command.examples), "")
    yield from _options(param for param in command.params if common.isdisjoint(param.opts))
    for name, child in _children(command, context):
        yield from _command(f"{path} {name}", child, common)


def _children(
    command: click.Command, context: click.Context
) -> Iterator[tuple[str, click.Command]]:
    if isinstance(command, BranchingSubcommand):
        yield from ((name, load(entry)) for name, entry in command.entries.items())
    elif isinstance(command, click.Group):
        for name in command.list_commands(context):
            child = command.get_command(context, name)
            assert child is not None
            yield name, child


def _options(params: Iterable[click.Parameter]) -> Iterator[str]:
    shown = [param for param in params if isinstance(param, click.Option) and not param.hidden]
    rows = (
        (param, param.get_help_record(click.Context(click.Command("raftq")))) for param in shown
    )
    yield from _table(
        ("option", "meaning"), ((f"`{r[0]}`", r[1]) for _, r in rows if r is not None)
    )


def main() -> None:
    """Write all generated pages."""
    (DOCS / "reference").mkdir(exist_ok=True)
    for path, text in pages():
        (DOCS / path).write_text(text, "utf-8")


if __name__ == "__main__":
    main()

"""An empty selector never means "all".

Each optional string or list of a request is a selector, unless it is listed here.
"""

from typing import Any

import pytest
from msgspec import UNSET, inspect, structs

from raftq.wire.formats import MalformedError, decode, encode
from raftq.wire.jobs import key_prefix_error
from raftq.wire.verbs import SPECS
from raftq_cluster.servers.http.openapi import openapi_document

# The optional fields of these verbs are data to store, or options.
WITHOUT_SELECTORS = {"claim", "modify", "set_schedule", "start_workflow", "configure", "transfer"}
NEVER_SELECTORS = {"cursor", "idempotency_key", "consistency", "sort"}
OTHER_FIELDS = {
    **dict.fromkeys(
        ("queues", "job_counts", "durations", "bottlenecks", "namespaces"), ("prefix",)
    ),
    **dict.fromkeys(
        ("schedules", "schedule", "pause_schedule", "resume_schedule", "trigger_schedule"), ("key",)
    ),
    "search_history": ("schedule",),
    "docs": ("key", "key_start", "key_end", "known_version"),
    "events": ("after", "prefix"),
    **dict.fromkeys(("workflows", "jobs", "tasks"), ("key_prefix",)),
    "groups": ("group",),  # "" selects the tasks without a group
    "task": ("while_in",),
    "signal_workflow": ("signal_id", "by"),
    "configure_group": ("rate", "only"),
    "pause_group": ("reason",),
    "move_prefix": ("action",),
}


def selectors_of(verb: str) -> list[inspect.Field]:
    request: Any = inspect.type_info(SPECS[verb].request)
    others = {*NEVER_SELECTORS, *OTHER_FIELDS.get(verb, ())}
    if SPECS[verb].takes_body:
        others.add("claimant")  # the client that acts
    return [
        field
        for field in request.fields
        if isinstance(field.type, inspect.StrType | inspect.ListType | inspect.LiteralType)
        and not (field.required or field.name in others)
    ]


for_each_selector = pytest.mark.parametrize(
    ("verb", "field"),
    [
        pytest.param(verb, field, id=f"{verb}.{field.name}")
        for verb in sorted(SPECS.keys() - WITHOUT_SELECTORS)
        for field in selectors_of(verb)
    ],
)


@for_each_selector
def test_decode_refuses_an_empty_selector(verb: str, field: inspect.Field) -> None:
    for empty in ([], [""]) if isinstance(field.type, inspect.ListType) else ("",):
        with pytest.raises(MalformedError, match="must not be empty") as caught:
            decode(encode({field.name: empty}), SPECS[verb].request)
        assert caught.value.field.removesuffix("[0]") == field.name


@for_each_selector
def test_selector_has_no_default(verb: str, field: inspect.Field) -> None:
    """Our clients would omit a selector that equals its default, and generated clients would send the default."""
    spec, document = SPECS[verb], openapi_document()
    assert {it.name: it.default for it in structs.fields(spec.request)}[field.name] is UNSET
    if spec.takes_body:
        schemas = document["components"]["schemas"][spec.request.__name__]["properties"]
    else:
        parameters = document["paths"][spec.path][spec.method.lower()]["parameters"]
        schemas = {it["name"]: it["schema"] for it in parameters}
    assert "default" not in schemas[field.name]


def test_key_prefix_error_counts_bytes_up_to_the_stored_part_of_a_long_key():
    assert key_prefix_error("é" * 92) == ""
    assert "at most 184 bytes" in key_prefix_error("é" * 92 + "x")

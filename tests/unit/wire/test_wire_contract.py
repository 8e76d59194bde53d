"""The contract itself: codes that never change their meaning, documents that cannot be misspelt."""

import inspect
import re

import msgspec
import pytest

from raftq.wire import diagnosis, docs, documents, events, membership, queues
from raftq.wire.codes import CODES
from raftq.wire.jobs import is_under, may_be_function
from raftq.wire.verbs import SPECS

DOCUMENTS = [
    type_
    for module in (diagnosis, documents, docs, events, membership, queues)
    for _, type_ in inspect.getmembers(module, inspect.isclass)
    if issubclass(type_, documents.Document) and type_ is not documents.Document
]


def test_page_reply_has_more_exactly_if_it_has_a_next_page() -> None:
    last = documents.PageReply()
    assert msgspec.to_builtins(last) == {}
    for page in (documents.PageReply(next="7"), msgspec.structs.replace(last, next="7")):
        assert msgspec.to_builtins(page) == {"more": True, "next": "7"}


def test_patterns_of_requests_do_not_end_with_a_dollar() -> None:
    """In Python, unlike in JSON Schema, it also matches before a final line feed."""
    _, schemas = msgspec.json.schema_components([spec.request for spec in SPECS.values()])
    assert re.findall(r"'pattern': '[^']*(?<!n\))\$'", repr(schemas)) == []


def test_error_codes_keep_status_and_retryability() -> None:
    """A code is never renamed, and never changes its status or whether a retry can help."""
    assert {name: (code.status, code.retryable) for name, code in CODES.items()} == {
        "bad_request": (400, False),
        "invalid": (400, False),
        "unauthenticated": (401, False),
        "forbidden": (403, False),
        "not_found": (404, False),
        "task_not_found": (404, False),
        "schedule_not_found": (404, False),
        "member_not_found": (404, False),
        "method_not_allowed": (405, False),
        "events_gone": (410, False),
        "dependency": (409, False),
        "change_refused": (409, False),
        "import_refused": (409, False),
        "too_large": (413, False),
        "unsupported_media_type": (415, False),
        "idempotency_key_reused": (422, False),
        "request_timeout": (408, True),
        "store_full": (429, True),
        "too_busy": (429, True),
        "unavailable": (503, True),
        "outcome_unknown": (504, True),
        "value_damaged": (500, False),
        "internal": (500, False),
    }


@pytest.mark.parametrize("name", CODES)
def test_error_codes_have_name_and_title(name: str) -> None:
    assert CODES[name].name == name
    assert CODES[name].title


@pytest.mark.parametrize("type_", DOCUMENTS)
def test_documents_forbid_unknown_fields(type_: type[documents.Document]) -> None:
    assert type_.__struct_config__.forbid_unknown_fields
    with pytest.raises(msgspec.ValidationError, match=r"unknown field|missing required field"):
        msgspec.convert({"misspelt": 1}, type_)


@pytest.mark.parametrize("type_", DOCUMENTS)
def test_documents_have_docstrings(type_: type[documents.Document]) -> None:
    assert type_.__doc__
    assert type_.__doc__ != documents.Document.__doc__


def test_anonymous_claimant_matches_between_client_and_node() -> None:
    assert documents.ClaimRequest(queues=["/a"]).claimant == documents.ANONYMOUS == "anonymous"


@pytest.mark.parametrize(
    ("verb", "path_fields", "takes_body"),
    [("task", ["id"], False), ("tasks", [], False), ("modify", [], True)],
)
def test_verb_says_where_its_document_goes(
    verb: str, path_fields: list[str], takes_body: bool
) -> None:
    assert (SPECS[verb].path_fields, SPECS[verb].takes_body) == (path_fields, takes_body)


def test_job_paths_compare_whole_segments() -> None:
    assert [is_under(it, "/shop/") for it in ("/shop", "/shop/a", "/shopping/a")] == [
        True,
        True,
        False,
    ]
    assert [may_be_function(it) for it in ("/shop/a", "/shop", "/shop/")] == [True, False, False]

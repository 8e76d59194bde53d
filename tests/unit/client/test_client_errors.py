"""Errors by blame: codes, what is retryable, and where they come from."""

import pytest

import raftq
from raftq.errors import RaftqError, error_of
from raftq.wire.codes import CODES
from raftq.wire.documents import FailedPart, ProblemDetails


def problem(code: str, **fields: object) -> ProblemDetails:
    known = CODES[code]
    return ProblemDetails(
        type="",
        title=known.title,
        status=known.status,
        code=code,
        retryable=known.retryable,
        **{"detail": "what happened", **fields},
    )


@pytest.mark.parametrize("code", CODES)
def test_error_of_maps_every_wire_code(code):
    error = error_of(problem(code))
    assert (error.code, error.retryable, str(error)) == (
        code,
        CODES[code].retryable,
        "what happened",
    )
    assert type(error) is not RaftqError


@pytest.mark.parametrize("code", CODES)
def test_error_classes_are_exported_from_raftq(code):
    kind = type(error_of(problem(code)))
    assert getattr(raftq, kind.__name__) is kind


@pytest.mark.parametrize(
    ("code", "kind"),
    [
        ("invalid", raftq.InvalidRequest),
        ("task_not_found", raftq.NotFound),
        ("schedule_not_found", raftq.NotFound),
        ("dependency", raftq.DependencyError),
        ("too_large", raftq.TooLarge),
        ("unauthenticated", raftq.PermissionDenied),
        ("forbidden", raftq.PermissionDenied),
        ("unavailable", raftq.Unavailable),
        ("store_full", raftq.Overloaded),
        ("outcome_unknown", raftq.OutcomeUnknown),
        ("internal", raftq.InternalError),
        ("method_not_allowed", raftq.ProtocolError),
    ],
)
def test_error_of_picks_class_by_code(code, kind):
    assert type(error_of(problem(code))) is kind


def test_error_of_keeps_problem_fields():
    error = error_of(
        problem(
            "too_large",
            index=9,
            field="inserts[0].value",
            limit=4,
            limit_name="max_value_bytes",
            retry_after_ms=1_500,
        )
    )
    assert (error.index, error.field, error.limit) == (9, "inserts[0].value", 4)
    assert str(error) == "what happened (field inserts[0].value)"
    assert (error.limit_name, error.retry_after_ms) == ("max_value_bytes", 1_500)


def test_dependency_error_lists_every_failed_part():
    failed = [
        FailedPart(part="delete", index=0, id="t1", reason="missing"),
        FailedPart(part="depend", index=0, id="t2", reason="version", version=3),
    ]
    error = error_of(problem("dependency", failed=failed, detail="2 of 2 parts failed"))
    assert isinstance(error, raftq.DependencyError)
    assert error.failed == failed
    assert str(error) == "2 of 2 parts failed (delete t1: missing, depend t2: version)"


def test_error_of_maps_unknown_code_to_server_failure():
    unknown = ProblemDetails(
        type="", title="Full moon", status=503, detail="", code="full_moon", retryable=True
    )
    error = error_of(unknown)
    assert isinstance(error, raftq.InternalError)
    assert (error.code, error.retryable, str(error)) == ("full_moon", True, "Full moon")


def test_error_message_defaults_to_docstring():
    assert str(raftq.Unavailable()) == "The call was not applied: no node could serve it in time."
    assert str(raftq.Unavailable("no leader")) == "no leader"


@pytest.mark.parametrize(
    ("error", "builtin"),
    [
        (raftq.InvalidRequest(), ValueError),
        (raftq.NotFound(), LookupError),
        (raftq.ConnectionLost(), ConnectionError),
        (raftq.MisuseError(), RuntimeError),
    ],
)
def test_errors_subclass_matching_builtins(error, builtin):
    assert isinstance(error, builtin)
    assert isinstance(error, raftq.RaftqError)

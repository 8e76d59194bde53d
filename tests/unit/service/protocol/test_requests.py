"""From documents to operations: what is built, what is refused, and the fingerprints of idempotency keys."""

from itertools import count
from typing import Any

import msgspec
import pytest

from raftq.wire import documents as wire
from raftq.wire.formats import decode
from raftq.wire.groups import ConfigureGroupRequest
from raftq.wire.queue_settings import ConfigureRequest
from raftq_cluster.core import operations as op
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.protocol import requests
from raftq_cluster.service.refusals import Refusal

LIMITS = Limits(max_value_bytes=100, max_err_bytes=10, max_operations=4)


class Builder:
    """What building needs of a service."""

    def __init__(self, prefix: str = "id") -> None:
        self.limits = LIMITS
        numbers = count(1)
        self.new_id = lambda: f"{prefix}{next(numbers)}"


def read(document: Any, type_: type[Any]) -> Any:
    return decode(msgspec.json.encode(document), type_)


def modify(document: Any, builder: Builder | None = None) -> op.Modify:
    return requests.modify_of(builder or Builder(), read(document, wire.ModifyRequest))


def insert(**fields: Any) -> op.Insert:
    (built,) = modify({"inserts": [{"queue": "/a", **fields}]}).inserts
    return built


def change(**fields: Any) -> op.Change:
    (built,) = modify({"changes": [{"id": "x", "version": 3, **fields}]}).changes
    return built


def claim(**fields: Any) -> op.Claim:
    return requests.claim_of(Builder(), wire.ClaimRequest(**{"queues": ["/a"], **fields}))


def refused(document: Any) -> Refusal:
    with pytest.raises(Refusal) as caught:
        modify(document)
    return caught.value


# --- what is built ----------------------------------------------------------------------------------


def test_modify_of_names_acting_user_in_header() -> None:
    delete = {"claimant": "w1", "deletes": [{"id": "x", "version": 3}]}
    assert modify(delete).header is modify({**delete, "by": "w1"}).header is None
    assert modify({**delete, "by": "ada"}).header == op.RequestHeader(by="ada")
    docs = {"doc_inserts": [{"namespace": "/n", "key": "k"}]}
    assert modify({**delete, **docs, "by": "ada"}).header == op.RequestHeader(by="ada")
    assert modify({"inserts": [{"queue": "/a"}], "claimant": "w1", "by": "ada"}).header is None
    assert refused({**delete, "by": "ada eve"}).code == "invalid"


def test_claim_of_deduplicates_queues() -> None:
    built = claim(queues=["/b", "/a", "/b"], claimant="w1", lease_ms=5, limit=7)
    assert built == op.Claim(None, "w1", ("/b", "/a"), 5, 7, False)


def test_modify_of_builds_every_part() -> None:
    built = modify(
        {
            "claimant": "w1",
            "inserts": [{"queue": "/a", "id": "mine"}],
            "changes": [{"id": "c", "version": 1}],
            "deletes": [{"id": "d", "version": 2}],
            "depends": [{"id": "e", "version": 3}],
        }
    )
    assert built == op.Modify(
        None, "w1", [op.Insert("/a", "mine")], [op.Change("c", 1)],
        [op.Delete("d", 2)], [op.Depend("e", 3)],
    )  # fmt: skip


def test_modify_of_generates_missing_ids() -> None:
    built = modify({"inserts": [{"queue": "/a"}, {"queue": "/a", "id": "mine"}, {"queue": "/a"}]})
    assert [part.id for part in built.inserts] == ["id1", "mine", "id2"]


def test_modify_of_builds_all_insert_fields() -> None:
    assert insert(id="x", at=5, value=[1], attempt=2, priority=-3, err="boom") == op.Insert(
        "/a", "x", op.AT, 5, b"[1]", op.JSON, 2, -3, "boom", False
    )


def test_modify_of_builds_only_given_change_fields() -> None:
    assert change() == op.Change("x", 3)
    assert change(queue="/b", delay_ms=7, value=None, attempt=0, priority=0, err="") == op.Change(
        "x", 3, "/b", op.DELAY, 7, b"null", op.JSON, 0, 0, ""
    )


@pytest.mark.parametrize(
    ("field", "arrival"), [("at", op.AT), ("delay_ms", op.DELAY), ("lease_ms", op.LEASE)]
)
def test_modify_of_maps_each_arrival_field(field: str, arrival: int) -> None:
    built = change(**{field: 9})
    assert (built.arrival, built.ms) == (arrival, 9)


def test_modify_of_stores_values_as_json_or_bytes() -> None:
    assert insert(value={"a": [1, None]}).value == b'{"a":[1,null]}'
    assert insert(value={"a": 1}).encoding == op.JSON
    built = insert(value_b64=b"\x00\xff")
    assert (built.value, built.encoding) == (b"\x00\xff", op.BYTES)
    empty = insert(value_b64=b"")
    assert (empty.value, empty.encoding) == (b"", op.BYTES)


def test_modify_of_keeps_json_value_verbatim() -> None:
    body = b'{"inserts":[{"queue":"/a","value": {"n": 1.50, "big": 123456789012345678901} }]}'
    document = decode(body, wire.ModifyRequest)
    (built,) = requests.modify_of(Builder(), document).inserts
    assert built.value == b'{"n": 1.50, "big": 123456789012345678901}'


def test_modify_of_treats_absent_value_as_empty_or_unchanged() -> None:
    assert (insert().value, insert().encoding) == (b"", op.JSON)
    assert change().value is None


def test_renew_of_builds_operation() -> None:
    document = wire.RenewRequest(tasks=[wire.Renewal(id="x", version=1)], claimant="w1", lease_ms=9)
    built = requests.renew_of(Builder(), document)
    assert built == op.Renew(None, "w1", [op.Target("x", 1)], 9)


@pytest.mark.parametrize(
    ("given", "changed"),
    [
        ({"rate": "5/s"}, ["rate"]),
        ({"max_running": 2}, ["max_running"]),
        ({"only": ["rate"]}, ["rate"]),
        ({}, ["max_running", "rate"]),
    ],
)
def test_configure_group_of_keeps_limits_that_request_does_not_name(
    given: dict[str, Any], changed: list[str]
) -> None:
    document = read({"queue": "/a", "group": "acme", **given}, ConfigureGroupRequest)
    assert list(requests.configure_group_of(Builder(), document).fields) == changed


def test_configure_of_rejects_setting_not_listed_in_only() -> None:
    document = read({"pattern": "/a", "paused": True, "only": ["order"]}, ConfigureRequest)
    with pytest.raises(Refusal, match="paused is given, but not named in only"):
        requests.configure_of(Builder(), document)


@pytest.mark.parametrize(
    "more", [{}, {"changes": [{"id": "y", "version": 1, "reset_claims": True}]}]
)
def test_fingerprint_ignores_acting_user(
    more: dict[str, Any],
) -> None:
    cancel = {"claimant": "w1", "deletes": [{"id": "x", "version": 3}], **more}
    cancel["idempotency_key"] = "k"
    plain, named = modify(cancel), modify({**cancel, "by": "ada"})
    assert (plain.header.by, named.header.by) == ("", "ada")
    assert plain.header.fingerprint == named.header.fingerprint


def test_configure_of_builds_only_given_settings() -> None:
    document = read({"pattern": "/a*", "paused": False}, ConfigureRequest)
    built = requests.configure_of(Builder(), document)
    assert built == op.ChangeSettings(None, "", "/a*", op.Settings(paused=False), ["paused"])


def test_configure_of_builds_lease_bounds() -> None:
    document = ConfigureRequest(pattern="*", lease_ms=7, min_lease_ms=5, max_lease_ms=9)
    built = requests.configure_of(Builder(), document)
    assert built.settings == op.Settings(lease_ms=7, min_lease_ms=5, max_lease_ms=9)


@pytest.mark.parametrize("rate", ["100/s", "1/m", "999999/h"])
def test_configure_of_keeps_rate_verbatim(rate: str) -> None:
    document = ConfigureRequest(pattern="*", rate=rate)
    assert requests.configure_of(Builder(), document).settings.rate == rate


@pytest.mark.parametrize(
    "rate", ["", "100", "0/s", "1.5/s", "100/d", "1000000000000/s", "1/s\n", "/s"]
)
def test_configure_of_rejects_invalid_rate_with_example(rate: str) -> None:
    with pytest.raises(Refusal, match="100/s") as caught:
        requests.configure_of(Builder(), ConfigureRequest(pattern="*", rate=rate))
    assert (caught.value.code, caught.value.field) == ("invalid", "rate")


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"min_lease_ms": 6, "max_lease_ms": 5}, "min_lease_ms"),
        ({"lease_ms": 4, "min_lease_ms": 5}, "lease_ms"),
        ({"lease_ms": 6, "max_lease_ms": 5}, "lease_ms"),
    ],
)
def test_configure_of_rejects_contradictory_bounds(fields: dict[str, int], field: str) -> None:
    with pytest.raises(Refusal) as caught:
        requests.configure_of(Builder(), ConfigureRequest(pattern="*", **fields))
    assert (caught.value.code, caught.value.field) == ("invalid", field)


def test_forget_of_builds_operation() -> None:
    built = requests.forget_of(Builder(), wire.ForgetRequest(keys=["k1", "k2"]))
    assert built == op.Forget(None, ("k1", "k2"))


# --- what is refused --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("document", "field"),
    [
        ({"claimant": "a b", "deletes": [{"id": "x", "version": 0}]}, "claimant"),
        ({"inserts": [{"queue": "/a"}, {"queue": "a b"}]}, "inserts[1].queue"),
        ({"inserts": [{"queue": "/a\n"}]}, "inserts[0].queue"),
        ({"inserts": [{"queue": "/a", "id": "\x00"}]}, "inserts[0].id"),
        ({"changes": [{"id": "x y", "version": 0}]}, "changes[0].id"),
        ({"changes": [{"id": "x", "version": 0, "queue": "\x7f"}]}, "changes[0].queue"),
        ({"deletes": [{"id": "x", "version": 0}, {"id": "\t", "version": 0}]}, "deletes[1].id"),
        ({"depends": [{"id": " ", "version": 0}]}, "depends[0].id"),
        ({"inserts": [{"queue": "/a", "at": 1, "delay_ms": 1}]}, "inserts[0]"),
        ({"changes": [{"id": "x", "version": 0, "delay_ms": 1, "lease_ms": 1}]}, "changes[0]"),
        ({"inserts": [{"queue": "/a", "value": 1, "value_b64": "AA=="}]}, "inserts[0]"),
        ({"idempotency_key": "a b", "deletes": [{"id": "x", "version": 0}]}, "idempotency_key"),
    ],
)
def test_modify_of_names_invalid_field(document: Any, field: str) -> None:
    refusal = refused(document)
    assert (refusal.code, refusal.field) == ("invalid", field)
    assert refusal.detail


def test_modify_of_rejects_empty_request() -> None:
    assert refused({}).code == "invalid"


@pytest.mark.parametrize(
    ("document", "limit_name", "limit"),
    [
        ({"deletes": [{"id": f"x{n}", "version": 0} for n in range(5)]}, "max_operations", 4),
        ({"inserts": [{"queue": "/a", "value": "v" * 99}]}, "max_value_bytes", 100),
        ({"inserts": [{"queue": "/a", "value_b64": b"v" * 101}]}, "max_value_bytes", 100),
        ({"changes": [{"id": "x", "version": 0, "value": "v" * 99}]}, "max_value_bytes", 100),
        ({"inserts": [{"queue": "/a", "err": "ééééé!"}]}, "max_err_bytes", 10),
        ({"changes": [{"id": "x", "version": 0, "err": "e" * 11}]}, "max_err_bytes", 10),
        ({"inserts": [{"queue": "é" * 129}]}, "max_queue_name_bytes", 256),
        ({"inserts": [{"queue": "/a", "id": "é" * 33}]}, "max_id_bytes", 64),
        ({"claimant": "é" * 33, "deletes": [{"id": "x", "version": 0}]}, "max_claimant_bytes", 64),
        (
            {"idempotency_key": "é" * 65, "deletes": [{"id": "x", "version": 0}]},
            "max_key_bytes",
            128,
        ),
    ],
)
def test_modify_of_rejects_oversized_request_and_names_limit(
    document: Any, limit_name: str, limit: int
) -> None:
    refusal = refused(document)
    assert (refusal.code, refusal.limit_name, refusal.limit) == ("too_large", limit_name, limit)
    assert f"{limit_name} is {limit}" in refusal.detail


@pytest.mark.parametrize(
    "document",
    [
        {"deletes": [{"id": f"x{n}", "version": 0} for n in range(4)]},
        {"inserts": [{"queue": "/a", "value": "v" * 98}]},
        {"inserts": [{"queue": "/a", "err": "ééééé"}]},
        {"inserts": [{"queue": "é" * 128, "id": "é" * 32}]},
    ],
)
def test_modify_of_accepts_request_at_limit(document: Any) -> None:
    assert modify(document).kind == op.MODIFY


@pytest.mark.parametrize(
    ("build", "document", "field"),
    [
        (requests.claim_of, wire.ClaimRequest(queues=["/a", "a b"]), "queues"),
        (requests.claim_of, wire.ClaimRequest(queues=["/a"], claimant="\n"), "claimant"),
        (
            requests.claim_of,
            wire.ClaimRequest(queues=["/a"], idempotency_key="\n"),
            "idempotency_key",
        ),
        (
            requests.renew_of,
            wire.RenewRequest(tasks=[wire.Renewal(id="\n", version=0)]),
            "tasks[0].id",
        ),
        (requests.renew_of, wire.RenewRequest(tasks=[], claimant="\n"), "claimant"),
        (requests.configure_of, ConfigureRequest(pattern="a *"), "pattern"),
        (requests.configure_of, ConfigureRequest(pattern=""), "pattern"),
        (requests.forget_of, wire.ForgetRequest(keys=["ok", "a b"]), "keys"),
    ],
)
def test_request_builders_validate_names(build: Any, document: Any, field: str) -> None:
    with pytest.raises(Refusal) as caught:
        build(Builder(), document)
    assert (caught.value.code, caught.value.field) == ("invalid", field)


@pytest.mark.parametrize("pattern", ["*", "/a", "/a*", "/a/*"])
def test_configure_of_accepts_name_or_star_prefix(pattern: str) -> None:
    built = requests.configure_of(Builder(), ConfigureRequest(pattern=pattern))
    assert built.pattern == pattern


# --- fingerprints -----------------------------------------------------------------------------------

KEYED = {"idempotency_key": "k", "claimant": "w1", "inserts": [{"queue": "/a", "value": 1}]}


def test_fingerprint_ignores_generated_ids() -> None:
    one, other = modify(KEYED, builder=Builder("one")), modify(KEYED, builder=Builder("other"))
    assert one.header.fingerprint == other.header.fingerprint
    assert one.inserts != other.inserts
    assert (one.header.key, len(one.header.fingerprint)) == ("k", 8)


@pytest.mark.parametrize(
    "other",
    [
        {"claimant": "w2"},
        {"inserts": [{"queue": "/b", "value": 1}]},
        {"inserts": [{"queue": "/a", "value": 2}]},
        {"inserts": [{"queue": "/a", "value": 1, "id": "x"}]},
        {"inserts": [{"queue": "/a", "value": 1, "delay_ms": 0}]},
        {"inserts": [{"queue": "/a", "value_b64": "MQ=="}]},
        {"inserts": [{"queue": "/a", "value": 1}, {"queue": "/a", "value": 1}]},
        {"deletes": [{"id": "x", "version": 0}]},
    ],
)
def test_fingerprint_differs_between_requests(other: dict[str, Any]) -> None:
    assert modify({**KEYED, **other}).header.fingerprint != modify(KEYED).header.fingerprint


def test_fingerprint_is_frozen() -> None:
    """It hashes msgspec's bytes. If they change, a retry across an upgrade gets ``idempotency_key_reused``."""
    parts = {
        "changes": [{"id": "x", "version": 3, "seen": 1}],
        "appends": [{"id": "x", "claims": 1, "position": 0, "value": 1}],
    }
    assert modify(KEYED | parts).header.fingerprint.hex() == "265d98dd4bce0762"


def test_modify_of_logs_no_docs_for_an_append() -> None:
    built = modify({"appends": [{"id": "x", "claims": 1, "position": 0, "value": 1}]})
    assert msgspec.to_builtins(built.more).keys() == {"appends"}


def test_fingerprint_distinguishes_part_kinds() -> None:
    targets = [{"id": "x", "version": 0}]
    deletes = modify({"idempotency_key": "k", "deletes": targets})
    depends = modify({"idempotency_key": "k", "depends": targets})
    assert deletes.header.fingerprint != depends.header.fingerprint


def test_fingerprint_is_empty_without_key() -> None:
    assert modify({"deletes": [{"id": "x", "version": 0}]}).header is None
    assert claim().header is None


def test_fingerprint_differs_between_verbs() -> None:
    document = wire.RenewRequest(tasks=[wire.Renewal(id="x", version=0)], idempotency_key="k")
    settings = ConfigureRequest(pattern="*", idempotency_key="k")
    fingerprints = {
        claim(idempotency_key="k").header.fingerprint,
        claim(idempotency_key="k", lease_ms=5).header.fingerprint,
        requests.renew_of(Builder(), document).header.fingerprint,
        requests.configure_of(Builder(), settings).header.fingerprint,
        modify(KEYED).header.fingerprint,
    }
    assert len(fingerprints) == 5
    assert (
        claim(idempotency_key="k").header.fingerprint
        == claim(idempotency_key="k").header.fingerprint
    )


def test_fingerprint_ignores_claim_wait_time() -> None:
    """A retry waits for what is left of the time."""
    assert (
        claim(idempotency_key="k", wait_ms=5).header.fingerprint
        == claim(idempotency_key="k").header.fingerprint
    )


def test_modify_of_includes_the_expiry_in_the_fingerprint() -> None:
    inserts = [{"queue": "/a", "id": "x", "expires_ms": ms} for ms in (1_000, 2_000)]
    first, second = (modify({"idempotency_key": "k", "inserts": [one]}) for one in inserts)
    assert first.header.fingerprint != second.header.fingerprint


def test_modify_counts_completions_before_converting_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "completions_as_changes", lambda *_: pytest.fail("converted"))
    completion = {"id": "t", "version": 1}
    with pytest.raises(Refusal, match="max_operations"):
        modify({"completions": [completion] * (LIMITS.max_operations + 1)})

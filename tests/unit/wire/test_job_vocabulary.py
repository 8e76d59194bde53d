"""What clients and nodes share about jobs: their queues, their header and their schedules."""

import pytest

from raftq.wire.job_header import (
    InvalidHeader,
    JobHeader,
    argument_jobs,
    decode_header,
    only_fields,
    raw_result,
)
from raftq.wire.jobs import record_id, stored_key
from raftq.wire.names import is_topic, queues_of, role_of, work_queue_of


def test_queues_of_has_each_role_of_one_function():
    queues = queues_of("/shop/mail")
    assert [role_of(it) for it in queues] == ["work", "dead_letter", "done"]
    assert {work_queue_of(it) for it in queues} == {"/shop/mail"}


def test_is_topic_accepts_only_work_queues_directly_below_the_topics():
    topic = "/shop/raftq-topics/paid"
    others = [*queues_of(topic)[1:], f"{topic}/x", "/shop/raftq-topics/err", "/my-raftq-topics/a"]
    assert list(filter(is_topic, [topic, *others])) == [topic]


def test_record_id_is_the_one_that_released_workers_use():
    assert record_id("mail") == "1eda780f5c3d4948"


def test_decode_header_never_raises():
    assert decode_header({}) == decode_header({"unknown": 1}) == JobHeader()
    assert decode_header({"incompatible_since": 1000.0}).incompatible_since == 1000
    assert isinstance(decode_header({"jobs": 7}), InvalidHeader)


def test_only_fields_copies_them_undecoded():
    assert (
        only_fields(b'{"meta": [1e999, 2], "runs": 1}', ["meta", "jobs"]) == b'{"meta":[1e999, 2]}'
    )
    assert only_fields(b"", ["meta"]) == only_fields(b"[]", ["meta"]) == b""


def test_argument_jobs_names_none_for_invalid_header():
    assert argument_jobs(b'{"jobs": ["a"]}') == ["a"]
    assert argument_jobs(b'{"jobs": ["%b"]}' % (b"a" * 65)) == []


def test_raw_result_tells_null_from_no_value():
    assert [bytes(raw_result(it).value) for it in (b'{"value":null}', b"{}")] == [b"null", b""]


def test_stored_key_keeps_the_beginning_of_a_long_key_and_tells_such_keys_apart() -> None:
    first, second = (stored_key("crawl/" + "x" * 300 + end) for end in "ab")
    assert first != second
    assert first.startswith("crawl/x")
    assert stored_key(first) == first


def test_stored_key_refuses_an_empty_key() -> None:
    with pytest.raises(ValueError, match="key= is empty"):
        stored_key("")

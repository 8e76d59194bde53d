"""What clients and nodes share about jobs: their queues, their header and their schedules."""

import msgspec

from raftq.wire.job_header import InvalidHeader, JobHeader, read_header
from raftq.wire.jobs import ScheduledJob
from raftq.wire.names import queues_of, role_of, work_queue_of


def test_queues_of_has_each_role_of_one_function():
    queues = queues_of("/shop/mail")
    assert [role_of(it) for it in queues] == ["work", "dead_letter", "done"]
    assert {work_queue_of(it) for it in queues} == {"/shop/mail"}


def test_read_header_raises_for_no_value():
    assert read_header(7) == read_header({"#": {"unknown": 1}}) == JobHeader()
    assert read_header({"#": {"incompatible_since": 1000.0}}).incompatible_since == 1000
    assert isinstance(read_header({"#": {"jobs": 7}}), InvalidHeader)


def test_schedule_enqueues_only_within_its_app():
    schedule = msgspec.convert({"queue": "/shop/mail", "every_ms": 1_000}, ScheduledJob)
    assert schedule.problem_in("/shop/schedules") == ""
    assert "only below /sho/" in schedule.problem_in("/sho/schedules")

"""The next run of a schedule after a replacement."""

import pytest
from msgspec import Raw
from msgspec.structs import replace

from raftq_cluster.service.schedules.stored import StoredSchedule

HOUR_MS = 3_600_000
AT_THREE = StoredSchedule(queue="/a/b", key="k", schedule="0 3 * * *", due=3 * HOUR_MS)


def after(schedule, now_ms):
    return replace(schedule, due=schedule.next_ms(now_ms))


@pytest.mark.parametrize(
    ("changes", "now", "due"),
    [
        ({}, 2, 3),
        ({"arguments": Raw(b'{"a":1}')}, 50, 3),
        ({"schedule": "0 1 * * *"}, 2, 25),
        ({"schedule": "0 1 * * *"}, 3, 3),
        ({"schedule": "0 1 * * *", "jitter_ms": 9}, 3, 3),
        ({"start": 30 * HOUR_MS}, 4, 51),
        ({"end": 2 * HOUR_MS}, 4, None),
    ],
)
def test_replacing_keeps_a_due_run_between_start_and_end(changes, now, due):
    new = replace(AT_THREE, **changes).replacing(AT_THREE, now * HOUR_MS)
    assert new.due == (due and due * HOUR_MS)


@pytest.mark.parametrize(("old_ms", "new_ms"), [(0, HOUR_MS), (HOUR_MS, 0)])
@pytest.mark.parametrize("has_run", [False, True])
def test_replacing_the_jitter_leaves_one_run_a_day(old_ms, new_ms, has_run):
    old = after(replace(AT_THREE, jitter_ms=old_ms), 0)
    now_ms = old.due or 0
    new = replace(old, jitter_ms=new_ms).replacing(after(old, now_ms) if has_run else old, now_ms)
    following = after(new, max(now_ms, new.due or 0))
    assert [(it.due or 0) // HOUR_MS for it in (new, following)] == (
        [27, 51] if has_run else [3, 27]
    )


@pytest.mark.parametrize("due", [None, 3 * HOUR_MS])
def test_replacing_keeps_the_pause_and_the_last_job(due):
    old = replace(AT_THREE, paused=True, last_job="j", due=due)
    new = replace(AT_THREE, schedule="1h").replacing(old, 0)
    assert new == replace(old, schedule="1h", due=HOUR_MS)


def test_next_ms_gives_each_key_its_own_jitter():
    assert len({after(replace(AT_THREE, key=key, jitter_ms=HOUR_MS), 0).due for key in "abc"}) == 3

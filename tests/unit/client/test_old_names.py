"""Parameters keep working under the names that they had before."""

import pytest

from raftq.old_names import renamed


@renamed(lease_ms="lease", running="running_max")
def take(**given: object) -> dict[str, object]:
    return given


def test_an_old_name_works_and_says_the_new_one() -> None:
    with pytest.warns(DeprecationWarning, match="running= is now running_max=") as told:
        assert take(running=5, rate="1/s") == {"running_max": 5, "rate": "1/s"}
    assert told[0].filename == __file__


def test_milliseconds_become_seconds() -> None:
    with pytest.warns(DeprecationWarning, match='is now lease=, such as "30s"'):
        assert [take(lease_ms=ms)["lease"] for ms in (1_500, None)] == [1.5, None]


def test_an_old_name_beside_its_new_one_is_refused() -> None:
    with pytest.raises(TypeError, match="lease_ms= is now lease=; pass only lease="):
        take(lease=60, lease_ms=1_000)


def test_an_old_name_works_in_code_without_a_module() -> None:
    with pytest.warns(DeprecationWarning, match="is now"):
        exec("take(running=5)", {"take": take})

"""Lookups that outlive the attempts to connect."""

import os
import threading
import time
from unittest.mock import patch

import pytest
from tests.support.client.workers import WAIT_TIMEOUT_S
from tests.support.slow_resolver import THREAD_NAME, slow_resolver
from tests.support.thread_shortage import no_new_threads

from raftq.system import name_lookup
from raftq.system.name_lookup import NameLookupError, SlowLookupError, look_up

pytestmark = [pytest.mark.asyncio, pytest.mark.real_time]


async def address_of(host: str) -> str:
    ((*_, (address, _port)),) = await look_up(host, 7979)
    return address


async def assert_slow(host: str) -> None:
    with pytest.raises(SlowLookupError, match=f"the DNS lookup of {host} has not finished"):
        await address_of(host)


@pytest.fixture
def resolver():
    with slow_resolver() as installed:
        yield installed


async def test_look_up_shares_one_lookup_that_outlives_its_attempts(resolver):
    await assert_slow("n1.test")
    await assert_slow("n1.test")
    assert len(resolver.pending()) == 1
    resolver.answer()
    assert [await address_of("n1.test") for _ in range(3)] == ["127.0.0.1"] * 3


async def test_look_up_starts_no_lookup_for_an_ip_address(resolver):
    assert await address_of("127.0.0.3") == "127.0.0.3"
    assert not resolver.pending()


async def test_look_up_replaces_the_answer_while_it_uses_it(resolver):
    await assert_slow("n1.test")
    resolver.answer()
    assert await address_of("n1.test") == "127.0.0.1"
    resolver.address = "127.0.0.2"
    resolver.answer()
    assert await address_of("n1.test") == "127.0.0.2"


async def test_look_up_prefers_a_quick_answer_to_the_last_one(resolver):
    name_lookup.SLOW_S = name_lookup.SLOW_WITH_ANSWER_S = WAIT_TIMEOUT_S  # the fixture resets them
    resolver.answered.set()
    for resolver.address in ("127.0.0.1", "127.0.0.2"):
        assert await address_of("n1.test") == resolver.address


async def test_look_up_does_not_use_an_old_answer(resolver, monkeypatch):
    monkeypatch.setattr(name_lookup, "MAX_ANSWER_AGE_S", 0.0)
    await assert_slow("n1.test")
    resolver.answer()
    await assert_slow("n1.test")


async def test_look_up_uses_its_answer_under_freezegun(resolver):
    """freezegun 1.5.5 fakes ``time.monotonic``, except for a caller that ``threading`` has just started."""
    real = time.monotonic

    def fake() -> float:
        return real() + (0 if threading.current_thread().name == THREAD_NAME else 1e9)

    with patch.object(time, "monotonic", fake):
        await assert_slow("n1.test")
        resolver.answer()
        assert await address_of("n1.test") == "127.0.0.1"


async def test_look_up_reports_the_failure_of_a_slow_lookup(resolver):
    resolver.address = ""
    await assert_slow("n1.test")
    resolver.answer()
    with pytest.raises(NameLookupError, match=r"of n1\.test failed: Name or service not known"):
        await address_of("n1.test")


async def test_look_up_reports_a_malformed_name():
    with pytest.raises(NameLookupError, match=r"the DNS lookup of a\.\.b failed: .*idna"):
        await address_of("a..b")


async def test_look_up_starts_its_own_lookup_in_another_process(resolver):
    """uWSGI forks without Python's hooks, so only the pid shows that the lookup's thread is gone."""
    await assert_slow("n1.test")
    with patch.object(os, "getpid", return_value=os.getpid() + 1):
        await assert_slow("n1.test")
    assert len(resolver.pending()) == 2


async def test_look_up_fails_only_while_no_thread_can_start(resolver):
    with no_new_threads(), pytest.raises(NameLookupError, match="failed: can't start new thread"):
        await address_of("n1.test")
    await assert_slow("n1.test")
    resolver.answer()
    assert await address_of("n1.test") == "127.0.0.1"

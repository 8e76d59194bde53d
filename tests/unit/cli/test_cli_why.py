"""``raftq why`` expands an app's path, and warns about an unknown name."""

import pytest
from tests.support.client.raftq_command import Opened, invoke
from tests.support.client.recording_client import RecordingClient


@pytest.fixture
def why(queue):
    client = queue.client("me")
    client.configure("/shop/api", shared=True)
    client.put("/shop/mail")
    client.put("/shopping/cart")
    client.dead_letter(client.put("/shop/sync"), "boom")
    return lambda name, fmt="id": invoke(Opened(queue), "why", name, "-o", fmt)


@pytest.mark.parametrize("path", ["/shop", "/shop/", "/shop/*"])
def test_why_expands_the_path_of_an_app(why, path):
    assert why(path) == (0, "/shop/api\n/shop/mail\n/shop/sync\n", "")


def test_why_shows_an_app_as_a_table(why):
    assert why("/shop", "table").out.split()[:2] == ["NAME", "WAITING"]


@pytest.mark.parametrize("name", ["/shop/mail", "/shop/api", "/shop/sync", "/shop/sync/err"])
def test_why_answers_for_a_known_name_without_a_warning(why, name):
    assert why(name) == (0, f"{name}\n", "")


def test_why_warns_about_an_unknown_name(why):
    assert "did you mean /shop/mail?" in why("/shop/mial").err


def test_why_does_not_say_whether_a_name_exists_that_the_token_may_not_read():
    ran = invoke(RecordingClient(), "why", "/bank")
    assert ("read on /bank" in ran.err, "no queue" in ran.err) == (True, False)

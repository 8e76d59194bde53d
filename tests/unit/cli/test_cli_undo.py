"""``raftq rm`` and ``raftq cancel`` say how to undo what they have done, or that it is final."""

import shlex

import pytest
from tests.support.client.raftq_command import Opened, invoke

from raftq import Insert


@pytest.fixture
def client(queue):
    with queue.client() as client:
        client.configure("/shop/*", undo="1d")
        client.put_many([Insert("/shop/mail", id="a", key="a b", delay="1d"), Insert("q", id="b")])
        yield client


@pytest.mark.parametrize(
    "words", ["rm --queue /shop/mail --yes", "cancel /shop --key-prefix 'a ' --yes", "cancel a"]
)
def test_command_prints_the_command_that_undoes_it(queue, client, words):
    due = client.task("a").at
    said = invoke(Opened(queue), *shlex.split(words)).err
    command = said.partition("this can be undone: raftq ")[2]
    assert invoke(Opened(queue), *shlex.split(command)).err == "1 task requeued\n"
    assert (client.task("a").queue, client.task("a").at) == ("/shop/mail", due)


@pytest.mark.usefixtures("client")
@pytest.mark.parametrize(
    "words", ["rm --queue /shop/mail --force --yes", "rm --queue q --yes", "rm a", "cancel b"]
)
def test_command_says_that_it_is_final(queue, words):
    assert invoke(Opened(queue), *words.split()).err.endswith("\nthis is final\n")


def test_rm_says_where_dead_letters_are_kept(queue, client):
    client.dead_letter(client.task("a"), "boom")
    said = invoke(Opened(queue), "rm", "--queue", "/shop/mail/err", "--yes").err
    assert "kept in /shop/mail/done/gc=0" in said
    ran = invoke(Opened(queue), "requeue", "/shop", "--state", "cancelled", "--since", "1h")
    assert "cannot be restored" in ran.err
    assert invoke(Opened(queue), "requeue", "a").err == "1 task requeued\n"


def test_rm_previews_dependents(queue, client):
    client.put_many([Insert("/shop/join", after=["a"])])
    said = invoke(Opened(queue), "rm", "--queue", "/shop/mail", "--dry-run").err
    assert "which cannot be undone: 1\nthis can be undone\n" in said


@pytest.mark.usefixtures("client")
def test_requeue_of_cancelled_jobs_in_a_path_asks_for_since(queue):
    assert "--since 1h" in invoke(Opened(queue), "requeue", "/shop", "--state", "cancelled").err

"""``raftq rm`` and ``raftq cancel`` say how to undo what they have done, or that it is final."""

import shlex

import pytest
from tests.support.client.raftq_command import Opened, invoke

from raftq import Insert
from raftq_cluster.apis.jobs import actions
from raftq_cluster.service.quotas.capacity import CapacityGuard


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
    command, _, caveats = said.partition("this can be undone: raftq ")[2].partition("\n")
    assert "dependents" in caveats
    assert ("also restores" in caveats) == ("--since" in command)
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
    for option in "--dry-run", "--yes":
        said = invoke(Opened(queue), "rm", "--queue", "/shop/mail/err", option).err
        assert "kept in /shop/mail/done/gc=0" in said
        assert "final" not in said
    said = invoke(Opened(queue), "requeue", "a", "--state", "cancelled").err
    assert "without the state" in said
    ran = invoke(Opened(queue), "requeue", "/shop", "--state", "cancelled", "--since", "1h")
    assert "cannot be restored" in ran.err
    assert invoke(Opened(queue), "requeue", "a").err == "1 task requeued\n"


@pytest.mark.parametrize(
    "words", ["/shop/mail --force", "/shop/mail --group acme", "/shop/mail/err --force"]
)
def test_final_deletion_from_queue_says_that_kept_tasks_stay(queue, client, words):
    client.put_many([Insert("/shop/mail", group="acme")])
    invoke(Opened(queue), "rm", "--queue", "/shop/mail", "--yes")
    said = invoke(Opened(queue), "rm", "--queue", *words.split(), "--yes").err
    assert "stay in /shop/mail/done/gc=0" in said


@pytest.mark.usefixtures("client")
@pytest.mark.parametrize("options", [["--dry-run"], []])
def test_cancel_warns_about_dependents_before_it_acts(queue, options):
    assert "dependents" in invoke(Opened(queue), "cancel", "/shop", "--all", *options).err


def test_rm_does_not_promise_to_return_blocked_tasks(queue, client):
    client.put_many([Insert("/shop/mail", after=["b"])])
    said = invoke(Opened(queue), "rm", "--queue", "/shop/mail", "--yes").err
    assert "kept in /shop/mail/done/gc=0, but that no undo restores: 1." in said


def test_rm_previews_dependents(queue, client):
    client.put_many([Insert("/shop/join", after=["a"])])
    said = invoke(Opened(queue), "rm", "--queue", "/shop/mail", "--dry-run").err
    assert "which cannot be undone: 1\nthis can be undone\n" in said


@pytest.mark.usefixtures("client")
def test_requeue_of_cancelled_jobs_in_a_path_asks_for_since(queue):
    assert "--since 1h" in invoke(Opened(queue), "requeue", "/shop", "--state", "cancelled").err


@pytest.mark.usefixtures("client")
def test_rm_says_that_kept_tasks_free_no_storage(queue):
    said = invoke(Opened(queue), "rm", "--queue", "/shop/mail", "--yes").err
    assert "kept in /shop/mail/done/gc=0 still count towards storage limits" in said


@pytest.mark.parametrize(
    ("undo", "room", "outlook"),
    [
        (0, 3, "this can be undone"),
        (0, 2, "this may be final for some tasks: the store has room to keep only about 2"),
        ("1d", 2, "this can be undone"),  # the setting refuses the others
    ],
)
def test_cancel_previews_that_the_store_cannot_keep_all_pages(
    queue, client, monkeypatch, undo, room, outlook
):
    monkeypatch.setattr(actions, "PAGE_TASKS", 2)
    monkeypatch.setattr(CapacityGuard, "with_room", lambda _, row, *__: row._replace(room=room))
    client.configure("/shop/*", undo=undo)
    client.put_many([Insert("/shop/mail"), Insert("/shop/mail")])
    said = invoke(Opened(queue), "cancel", "/shop", "--all", "--dry-run").err
    assert f"3 tasks would be cancelled\n{outlook}\n" in said

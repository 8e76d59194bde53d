"""``raftq topics replay``."""

import asyncio
from types import SimpleNamespace

import pytest
from tests.support.client.raftq_command import Opened, invoke
from tests.support.in_process.node import ManualClock, listening, running, text_server

from raftq import AsyncClient, Insert
from raftq.cli.error_messages import ERROR, NOTHING, OK, USAGE
from raftq.cli.invocation import open_client

PAID, MAIL, POINTS = "/shop/raftq-topics/paid", "/mail/receipt", "/loyalty/points"


@pytest.fixture
def client(queue):
    with queue.client() as client:
        client.subscriptions.add(PAID, POINTS)
        yield client


def publish(client, *values):
    """Publish messages, and wait until they are delivered."""
    client.modify(inserts=[Insert(PAID, value) for value in values])
    for _ in values:
        assert client.claim(POINTS, wait=30, lease="1d")


def replay(queue, *words):
    with queue.client() as client:
        client.subscriptions.add(PAID, MAIL)
    return invoke(Opened(queue), "topics", "replay", PAID, MAIL, *words)


def values(client, queue):
    return sorted(task.value for task in client.tasks(queue))


def test_rerun_to_gives_one_subscriber_one_message(queue, client):
    publish(client, 1)
    (record,) = client.history.search(queue=PAID).records
    invoke(Opened(queue), "rerun", record.id, "--to", MAIL)
    assert (values(client, MAIL), values(client, POINTS)) == ([1], [1])


def test_replay_gives_one_subscriber_the_messages_of_a_period(queue, client):
    for value in (1, 2, 3):
        publish(client, value)
        queue.clock.jump(3_600_000)
    ran = replay(queue, "--since", "150m", "--until", "90m", "--yes")
    assert (ran.code, ran.err) == (OK, f"1 message replayed to {MAIL}\n")
    assert (values(client, MAIL), values(client, POINTS)) == ([2], [1, 2, 3])


def test_replay_changes_nothing_without_confirmation(queue, client):
    publish(client, 1, 2)
    assert "2 messages would be replayed" in replay(queue, "--since", "1h", "--dry-run").err
    unconfirmed = replay(queue, "--since", "1h")
    assert (unconfirmed.code, "Replay 2 messages" in unconfirmed.err) == (USAGE, True)
    assert not values(client, MAIL)


def test_replay_continues_after_interruption_and_repeats_only_with_new_key(queue, client):
    publish(client, 1, 2, 3)
    client.configure(MAIL, max_tasks=2)
    stopped = replay(queue, "--since", "1h", "--yes")
    assert stopped.code != OK
    assert "2 messages replayed" in stopped.err
    client.configure(MAIL, max_tasks=9)
    queue.clock.jump(3_600_000)
    assert "2 messages skipped" in replay(queue, "--since", "2h", "--yes").err
    assert values(client, MAIL) == [1, 2, 3]
    replay(queue, "--since", "2h", "--yes", "--idempotency-key", "again")
    assert values(client, MAIL) == [1, 1, 2, 2, 3, 3]


@pytest.mark.parametrize("flag", ["--yes", "--dry-run"])
def test_replay_names_message_whose_value_was_not_kept(queue, client, flag):
    publish(client, "small", "large" * 10_000)
    ran = replay(queue, "--since", "1h", flag)
    assert (ran.code, "not recorded in full" in ran.err) == (ERROR, True)
    assert values(client, MAIL) == ["small"] * (flag == "--yes")


def test_replay_says_what_the_history_lacks(queue, client):
    assert "only for 7d" in replay(queue, "--since", "8d", "--yes").err
    client.configure("/shop/*", history=0)
    publish(client, 1)
    ran = replay(queue, "--since", "1h", "--yes")
    assert (ran.code, "is off" in ran.err) == (NOTHING, True)


def test_replay_refuses_queue_that_does_not_subscribe(queue, client):
    publish(client, 1)
    ran = invoke(Opened(queue), "topics", "replay", PAID, "/mail/typo", "--since", "1h", "--yes")
    assert (ran.code, "raftq topics subscribe" in ran.err) == (USAGE, True)


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_replay_works_with_a_timeout():
    """With ``--timeout``, the command's client begins each call outside its event loop."""
    async with running(ManualClock()) as node, listening(text_server(node.authenticator)) as text:
        url = "raftq://{}:{}".format(*text.address)
        async with AsyncClient(url) as client:
            await client.subscriptions.add(PAID, MAIL)
            await client.put(PAID, 1)
            assert await client.claim(MAIL, wait=30)
        words = "topics", "replay", PAID, MAIL, "--since", "1h", "--yes", "--url", url
        real = SimpleNamespace(connect=open_client)
        ran = await asyncio.to_thread(invoke, real, *words, "--timeout", "30s")
    assert (ran.code, ran.err) == (OK, f"1 message replayed to {MAIL}\n")

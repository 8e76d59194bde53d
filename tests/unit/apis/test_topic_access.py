"""What teams that share a topic cannot do to each other, or learn of each other."""

from functools import partial

import pytest
import pytest_asyncio
from tests.support.in_process.services import ask, token
from tests.support.in_process.topics import MAIL, PAID, POINTS, topic_node

from raftq.wire import subscriptions
from raftq.wire.tokens import digest_of
from raftq_cluster.auth.store import TokenStore
from raftq_cluster.auth.tokens import Cap
from raftq_cluster.core.permissions import READ
from raftq_cluster.service.access.authentication import still_allows
from raftq_cluster.service.refusals import Refusal

pytestmark = pytest.mark.asyncio
OF_MAIL = ("all:/mail/*", f"read:{PAID}")


@pytest_asyncio.fixture
async def node():
    async with topic_node() as node:
        yield node


def tokens_file(tmp_path, name, *permissions):
    path = tmp_path / "tokens.toml"
    entry = f'name = "{name}"\nsha256 = "{digest_of(name)}"\npermissions = {list(permissions)}'
    path.write_text(f"[[token]]\n{entry}\n")
    path.chmod(0o600)
    return TokenStore(path)


@pytest.mark.parametrize(
    ("left", "reason"),
    [
        (("mail", "all:/mail/*"), "may no longer read the topic"),
        (("mail", "all:/shop/*", "read:/mail/*"), "may no longer insert into it"),
        (("other", *OF_MAIL), "may no longer read the topic"),
    ],
)
async def test_relay_withholds_messages_from_subscriber_that_has_lost_a_permission(
    node, tmp_path, left, reason
):
    await ask(token(node.service, "mail", *OF_MAIL), "subscribe", topic=PAID, queue=MAIL)
    await node.subscribe(POINTS)
    node.service.copy_checks.allows = partial(still_allows, tokens_file(tmp_path, *left))
    await node.publish(7)
    await node.after(4_000)
    assert (await node.values(MAIL), await node.values(POINTS)) == ([], [7])
    (problem,) = (await node.ask("problems")).problems
    assert reason in problem.why


async def test_topics_tell_subscriber_that_has_lost_read_why_it_gets_nothing(node, tmp_path):
    await ask(token(node.service, "mail", *OF_MAIL), "subscribe", topic=PAID, queue=MAIL)
    tokens = tokens_file(tmp_path, "mail", "all:/mail/*")
    node.service.copy_checks.allows = partial(still_allows, tokens)
    await node.publish(7)
    (topic,) = (await ask(token(node.service, "mail", "all:/mail/*"), "topics")).topics
    (own,) = topic.subscribers
    assert (own.owed, "may no longer read" in own.error) == (0, True)


async def test_subscribe_with_new_token_resumes_revoked_subscription(node, tmp_path):
    await ask(token(node.service, "old", *OF_MAIL), "subscribe", topic=PAID, queue=MAIL)
    tokens = tokens_file(tmp_path, "new", *OF_MAIL)
    node.service.copy_checks.allows = partial(still_allows, tokens)
    await node.publish(7)
    worker = token(node.service, "new", *OF_MAIL)
    assert (await ask(worker, "subscriptions")).subscriptions == []
    await ask(worker, "subscribe", topic=PAID, queue=MAIL, in_code=True)
    await node.after(2_100)
    assert await node.values(MAIL) == [7]
    (stored,) = (await ask(worker, "subscriptions")).subscriptions
    assert (stored.set_by, stored.in_code) == ("new", False)


async def test_still_allows_trusts_issuer_and_policy_agent(tmp_path):
    tokens = tokens_file(tmp_path, "mail", "all:/mail/*")
    assert still_allows(tokens, "ada@example.org (example.org)", READ, PAID)
    assert still_allows(tokens, "mail", READ, PAID, has_agent=True)
    assert not still_allows(tokens, "gone", READ, PAID, has_agent=True)


async def test_problems_ignore_error_that_a_publisher_has_forged(node):
    await node.subscribe(MAIL)
    await node.publish(7, delay_ms=60_000, err=f"{MAIL} takes no copy: it is obsolete")
    assert (await node.ask("problems")).problems == []
    assert (await node.ask("topics")).topics[0].subscribers[0].owed == 0


async def test_topics_tell_publisher_nothing_about_queue_that_it_expects(node):
    await node.ask("configure", pattern=MAIL, max_tasks=1)
    await node.ask("modify", inserts=[{"queue": MAIL}])
    await node.publish(7, job_header={"expected": [MAIL, "/no/such"]})
    first, second = (await ask(token(node.service, "shop", "all:/shop/*"), "problems")).problems
    assert (first.why, first.do) == (second.why, second.do)
    assert await node.values(PAID) == [7]


async def test_subscriber_learns_only_name_and_code_of_another(node):
    node.service.enable_quotas({"mail": Cap(max_tasks=1)})
    owner = token(node.service, "secret-name", *OF_MAIL)
    await ask(owner, "subscribe", topic=PAID, queue=MAIL)
    await node.publish(1, 2)
    await node.after(1_000)
    other = token(node.service, "loyalty", "all:/loyalty/*", f"read:{PAID}")
    verbs = ("topics", "subscriptions", "problems", "search_history")
    seen = repr([await ask(other, verb) for verb in verbs] + await node.tasks(PAID))
    (copy,) = await node.tasks(MAIL)
    assert "store_full" in seen
    assert f"copied to {MAIL}" in seen
    assert not [text for text in ("secret-name", "max_tasks", copy.id) if text in seen]
    (own,) = (await ask(owner, "topics")).topics[0].subscribers
    assert (own.set_by, "max_tasks" in own.error) == ("secret-name", True)


async def test_subscribe_leaves_room_for_other_prefixes_and_operators(node, monkeypatch):
    monkeypatch.setattr(subscriptions, "MAX_SUBSCRIPTIONS", 32)
    team = token(node.service, "mail", "all:/mail/*", "all:/loyalty/*", f"read:{PAID}")
    await node.subscribe(*[f"/mail/f{number}" for number in range(27)])
    with pytest.raises(Refusal, match="/mail has used its share"):
        await ask(team, "subscribe", topic=PAID, queue=MAIL)
    await ask(team, "subscribe", topic=PAID, queue=POINTS)
    await ask(token(node.service, "root", "all:*"), "subscribe", topic=PAID, queue=MAIL)


async def test_subscribe_blames_no_prefix_when_only_the_reserve_is_left(node, monkeypatch):
    monkeypatch.setattr(subscriptions, "MAX_SUBSCRIPTIONS", 32)
    await node.subscribe(*[f"/loyalty/f{number}" for number in range(30)])
    with pytest.raises(Refusal, match="has 30 subscriptions, and the rest is for operators"):
        await ask(token(node.service, "mail", *OF_MAIL), "subscribe", topic=PAID, queue=MAIL)


async def parked_message(node):
    """Return the target of a message of which ``POINTS`` has a copy, and ``MAIL`` has none yet."""
    await node.subscribe(POINTS)
    await node.subscribe(MAIL, held=True)
    await node.publish(1_000)
    (task,) = await node.tasks(PAID)
    return {"id": task.id, "version": task.version}


@pytest.mark.parametrize("fields", [{"value": 1}, {"job_header": {}}])
async def test_change_alone_cannot_rewrite_message(node, fields):
    message = await parked_message(node)
    changer = token(node.service, "changer", f"read,change:{PAID}")
    with pytest.raises(Refusal, match=f"permission delete on queue {PAID}"):
        await ask(changer, "modify", changes=[message | fields])
    await node.subscribe(MAIL)
    await node.after(4_000)
    assert (await node.values(MAIL), await node.values(POINTS)) == ([1_000], [1_000])


async def test_change_alone_can_still_cancel_message(node):
    message = await parked_message(node)
    changer = token(node.service, "changer", f"read,change:{PAID}")
    assert (await ask(changer, "cancel", ids=[message["id"]])).counts == {"cancelled": 1}


async def test_change_alone_rewrites_message_before_the_upgrade():
    async with topic_node(log_format=2) as node:
        (task,) = await node.publish(7, delay_ms=60_000)
        change = {"id": task.id, "version": task.version, "value": 1, "delay_ms": 60_000}
        await ask(token(node.service, "changer", f"change:{PAID}"), "modify", changes=[change])
        assert await node.values(PAID) == [1]


async def test_id_of_replayed_copy_cannot_be_derived_from_the_message():
    ids = set()
    for _ in range(2):
        async with topic_node() as node:
            await node.publish(7, id="m", keep_ms=60_000)
            ids.add((await node.ask("rerun", id="m", to=MAIL, idempotency_key="once")).id)
    assert len(ids) == 2


async def test_copy_keeps_only_the_shield_of_the_reserved_headers(node):
    await node.subscribe(MAIL)
    await node.publish(7, headers={"raftq-history": "off", "raftq-shield": "on", "order": "7"})
    (copy,) = await node.tasks(MAIL)
    assert copy.headers == {"raftq-shield": "on", "order": "7"}

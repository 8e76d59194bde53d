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
from raftq_cluster.service.access.authentication import may_still_read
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


@pytest.mark.parametrize("left", [("mail", "all:/mail/*"), ("other", *OF_MAIL)])
async def test_relay_withholds_messages_from_subscriber_that_has_lost_read(node, tmp_path, left):
    await ask(token(node.service, "mail", *OF_MAIL), "subscribe", topic=PAID, queue=MAIL)
    await node.subscribe(POINTS)
    node.service.copy_checks.may_read = partial(may_still_read, tokens_file(tmp_path, *left))
    await node.publish(7)
    await node.after(4_000)
    assert (await node.values(MAIL), await node.values(POINTS)) == ([], [7])
    (problem,) = (await node.ask("problems")).problems
    assert "may no longer read" in problem.why


async def test_subscribe_with_new_token_resumes_revoked_subscription(node, tmp_path):
    await ask(token(node.service, "old", *OF_MAIL), "subscribe", topic=PAID, queue=MAIL)
    tokens = tokens_file(tmp_path, "new", *OF_MAIL)
    node.service.copy_checks.may_read = partial(may_still_read, tokens)
    await node.publish(7)
    worker = token(node.service, "new", *OF_MAIL)
    assert (await ask(worker, "subscriptions")).subscriptions == []
    await ask(worker, "subscribe", topic=PAID, queue=MAIL, in_code=True)
    await node.after(2_100)
    assert await node.values(MAIL) == [7]
    (stored,) = (await ask(worker, "subscriptions")).subscriptions
    assert (stored.set_by, stored.in_code) == ("new", False)


async def test_may_still_read_trusts_issuer_and_policy_agent(tmp_path):
    tokens = tokens_file(tmp_path, "mail", "all:/mail/*")
    assert may_still_read(tokens, "ada@example.org (example.org)", PAID)
    assert may_still_read(tokens, "mail", PAID, has_agent=True)
    assert not may_still_read(tokens, "gone", PAID, has_agent=True)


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


async def test_copy_keeps_only_the_shield_of_the_reserved_headers(node):
    await node.subscribe(MAIL)
    await node.publish(7, headers={"raftq-history": "off", "raftq-shield": "on", "order": "7"})
    (copy,) = await node.tasks(MAIL)
    assert copy.headers == {"raftq-shield": "on", "order": "7"}

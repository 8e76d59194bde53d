"""``raftq topics``."""

import json

from tests.support.client.raftq_command import Opened, invoke
from tests.support.client.recording_client import RecordingClient

from raftq.client.sync_client import SubscriptionsApi
from raftq.errors import InvalidRequest
from raftq.wire.subscriptions import Subscriber, TopicsReply, TopicStatus

PAID = "/shop/raftq-topics/paid"


def test_topics_subscribe_and_unsubscribe_say_what_has_changed(queue):
    def run(*words):
        return invoke(Opened(queue), "topics", *words)

    assert "is now subscribed" in run("subscribe", PAID, "/mail/receipt").err
    assert "already" in run("subscribe", PAID, "/mail/receipt").err
    (topic,) = json.loads(run("--path", "/mail", "-o", "json").out)
    assert (topic["name"], topic["subscribers"][0]["queue"]) == (PAID, "/mail/receipt")
    assert "no longer" in run("unsubscribe", PAID, "/mail/receipt").err
    assert "was not" in run("unsubscribe", PAID, "/mail/receipt").err


def test_topics_unsubscribe_works_with_node_that_knows_no_holds(queue, monkeypatch):
    delete = SubscriptionsApi.delete

    def delete_as_in_0_2(self, topic, subscriber, *, drop_messages=False):
        if drop_messages:
            raise InvalidRequest("Object contains unknown field `drop_messages`")
        return delete(self, topic, subscriber)

    monkeypatch.setattr(SubscriptionsApi, "delete", delete_as_in_0_2)
    invoke(Opened(queue), "topics", "subscribe", PAID, "/mail/receipt")
    result = invoke(Opened(queue), "topics", "unsubscribe", PAID, "/mail/receipt")
    assert "no longer subscribed" in result.err


def test_topics_marks_each_subscriber_that_is_not_healthy(queue):
    with queue.client() as client:
        for name in ("/mail/failing", "/mail/fine", "/mail/late"):
            client.subscriptions.add(PAID, name)
        client.subscriptions.add(PAID, "/mail/held", in_code=True)
        client.put(PAID, 1)
        client.dead_letter(*client.claim("/mail/failing", wait=30), "OSError")
        client.delete(*client.claim("/mail/fine", wait=30))
        client.subscriptions.delete(PAID, "/mail/held")
    queue.clock.jump(600_000)
    ran = invoke(Opened(queue), "topics", "-o", "wide")
    assert "/mail/failing (failing) /mail/fine /mail/held (held) /mail/late (late)" in ran.out
    assert "/mail/failing is failing: 0 waiting, 0 retrying, 1 dead-lettered" in ran.err
    assert "/mail/fine" not in ran.err


def test_topics_says_why_subscriber_of_unreadable_topic_gets_nothing():
    topic = TopicStatus(name=PAID, subscribers=[Subscriber(queue="/mail/a", error="no token")])
    ran = invoke(RecordingClient(topics=TopicsReply(topics=[topic], more=False)), "topics")
    assert f"messages of {PAID} wait for /mail/a: no token" in ran.err


def test_topics_prints_end_of_hold_as_time():
    subscribers = [Subscriber(queue="/mail/a", held_until=1_000), Subscriber(queue="/mail/b")]
    reply = TopicsReply(topics=[TopicStatus(name=PAID, subscribers=subscribers)])
    (topic,) = json.loads(invoke(RecordingClient(topics=reply), "topics", "-o", "json").out)
    assert [it["held_until"] for it in topic["subscribers"]] == ["1970-01-01T00:00:01.000Z", None]


def test_topics_shows_what_is_undelivered():
    full = Subscriber(queue="/mail/receipt", owed=3, error="it is full", health="blocked")
    topics = [
        TopicStatus(
            name=PAID, subscribers=[full], backlog=3, delayed=0, unrouted=100, more_unrouted=True
        ),
        TopicStatus(
            name="/theirs/raftq-topics/a", subscribers=[Subscriber(queue="/mail/a", health="held")]
        ),
    ]
    ran = invoke(
        RecordingClient(topics=TopicsReply(topics=topics, more=True)), "topics", "-o", "table"
    )
    assert [line.split()[1:] for line in ran.out.splitlines()[1:]] == [
        ["3", "0", "100+", "/mail/receipt", "(blocked)"],
        ["-", "-", "-", "/mail/a", "(held)"],
    ]
    assert "wait for /mail/receipt: it is full" in ran.err
    assert f"raftq history {PAID} --text 'the topic has no subscriber'" in ran.err
    assert "there are more" in ran.err

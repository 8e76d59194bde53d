"""A deletion by text always asks for whole words, so that a node that cannot match those refuses it."""

from raftq.wire.history import DeleteRequest


def test_deletion_sets_whole_words_only_with_a_text():
    requests = DeleteRequest(text="48213"), DeleteRequest(group="acme")
    assert [request.whole_words for request in requests] == [True, False]

"""Run ``raftqd`` with a bug: each request of the text protocol leaves a reference cycle in the oldest generation."""

import gc
from typing import Final

from raftq_cluster.process import cli
from raftq_cluster.servers.text.parser import Request, RequestParser

CYCLE_BYTES: Final = 4_000

_feed: Final = RequestParser.feed


def _feed_and_leak(parser: RequestParser, data: bytes) -> list[Request]:
    requests = _feed(parser, data)
    cycles: list[list[object]] = [[bytes(CYCLE_BYTES)] for _ in requests]
    for cycle in cycles:
        cycle.append(cycle)
    gc.collect(1)  # the cycles survive it, as those of a long request do
    return requests


if __name__ == "__main__":
    RequestParser.feed = _feed_and_leak  # type: ignore[method-assign,assignment] # it takes the same arguments
    cli.raftqd()

"""The examples in ``docs/text-protocol.md`` match the node's replies."""

import re
from itertools import count
from pathlib import Path

import pytest
from tests.support.in_process.text_node import serving
from tests.support.protocols.text_exchanges import steps

from raftq_cluster.apis.verbs import VERBS
from raftq_cluster.servers.text import batch, limits, parser

DOCS = Path(__file__).parents[3] / "docs"
DOCUMENT = (DOCS / "text-protocol.md").read_text("utf-8")
FOR_TASKQ = (DOCS.parent / "cluster/raftq_cluster/servers/text/DESIGN.md").read_text("utf-8")
EXCHANGES = re.findall(r"^```\n(C> .*?)^```$", DOCUMENT + FOR_TASKQ, flags=re.MULTILINE | re.DOTALL)


@pytest.mark.asyncio
@pytest.mark.memory_only
async def test_documented_exchange_matches_node() -> None:
    numbers = count(1)
    async with serving(ids=lambda: f"task{next(numbers)}") as node:
        for exchange in EXCHANGES:
            async with node.peer() as peer:
                for step in steps(exchange, line_ends=True):
                    assert await peer.ask(step.sent, len(step.answered)) == step.answered


def test_documented_exchanges_are_all_collected() -> None:
    assert len(EXCHANGES) == DOCUMENT.count("```") // 2 + 1
    shown = DOCUMENT.count("\nS> ") + FOR_TASKQ.count("\nS> ")
    assert sum(exchange.count("\nS> ") for exchange in EXCHANGES) == shown


def test_documentation_describes_every_verb() -> None:
    verbs = {verb.decode() for verb in batch.HANDLERS} - {
        parser.BROKEN.decode(), parser.TOO_LARGE.decode(),
    }  # fmt: skip
    assert all(f"| `RID {verb}" in DOCUMENT for verb in verbs)
    assert all(f"`{verb}`" in DOCUMENT for verb in VERBS)


@pytest.mark.parametrize(
    "shown",
    [
        f"{parser.MAX_LINE_BYTES // 1024} KiB",
        f"{parser.MAX_SKIPPED_BYTES // 2**20} MiB",
        f"{limits.MAX_IN_FLIGHT:,}, or {limits.MAX_IN_FLIGHT_BYTES // 2**20} MiB of them",
        f"{limits.MAX_CONCURRENT_QUERIES} at a time",
        f"{limits.WRITE_HIGH_BYTES // 1024} KiB",
        f"{limits.Timeouts().unsent_s:.0f} s",
    ],
)
def test_documented_limit_matches_code(shown: str) -> None:
    assert f"| {shown} |" in DOCUMENT


def test_documented_timeouts_match_code() -> None:
    timeouts = limits.Timeouts()
    assert f"After {timeouts.unread_s:.0f} s without a read" in DOCUMENT
    assert f"connection {timeouts.token_s:.0f} seconds after it was" in DOCUMENT

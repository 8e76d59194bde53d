"""Which failures a nearly full disk stores, and how much of their error texts."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final
from unittest import mock

import pytest
from tests.support.auth.tokens import Tokens, secret_of
from tests.support.in_process.node import ManualClock, running
from tests.support.state_machine.task_table import modify

from raftq.workflows.journal import MAX_NAMED_RESULTS, NO_ROOM
from raftq_cluster.backends.status import NodeLimit
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Refused
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.quotas.failures import CUT_MARK

pytestmark = pytest.mark.asyncio

MIB: Final = 2**20
RESERVE_BYTES: Final = Limits().min_disk_free_bytes
LONG: Final = "x" + "é" * 5_000
CUT: Final = LONG[:184] + CUT_MARK  # 399 bytes, because the cut splits no character
SHORT: Final = LONG[:31] + "…"  # 64 bytes


@asynccontextmanager
async def disk_with(
    left_bytes: int, *, spare_bytes: int = 47 * MIB, tokens: Tokens | None = None
) -> AsyncIterator[Any]:
    """Yield the service of a client, on a node that has the tasks "a" and "b"."""
    async with running(ManualClock(), tokens=tokens and tokens.store) as node:
        service = node.authenticator.admit(secret_of("blog")).service if tokens else node.service
        await service.run(
            [modify(inserts=[op.Insert("/blog/a", id_, value=b"1" * 50_000) for id_ in "ab"])]
        )
        load = node.backend.load
        figures = {
            "disk_room": NodeLimit(left_bytes - RESERVE_BYTES, "n2"),
            "spare_reserve_bytes": spare_bytes,
        }
        with mock.patch.object(
            node.backend, "load", side_effect=lambda: load()._replace(**figures)
        ):
            yield service


async def stored_error(service: Any, operation: op.Modify) -> str:
    """Return the error text of the first changed task, or the code of the refusal."""
    _, (outcome,) = await service.run([operation])
    return outcome.code if isinstance(outcome, Refused) else outcome.changed[0].err


def failure(err: str = LONG, **options: Any) -> op.Change:
    return op.Change("a", 0, err=err, options=op.ChangeOptions(**options))


@pytest.mark.parametrize(
    ("left_mib", "spare_mib", "expected"),
    [
        (49, 47, LONG),
        (47, 47, CUT),
        (18, 47, CUT),
        (16, 47, SHORT),
        (33, -100, CUT),
        (31, -100, SHORT),
    ],
    ids=lambda value: str(value)[:10],
)
async def test_failure_keeps_less_of_its_error_as_the_disk_fills(
    left_mib: int, spare_mib: int, expected: str
) -> None:
    async with disk_with(left_mib * MIB, spare_bytes=spare_mib * MIB) as service:
        assert await stored_error(service, modify(changes=[failure()])) == expected


@pytest.mark.parametrize(
    "parts",
    [
        {"changes": [failure()._replace(value=b"1" * 50_100)]},
        {"changes": [failure(), op.Change("b", 0, value=b"1" * 50_010)]},
        {"changes": [failure(), op.Change("b", 0)]},
        {"changes": [failure()], "depends": [op.Depend("b", 0)]},
    ],
    ids=["own value", "large value", "no failure", "other part"],
)
async def test_operation_with_more_than_small_failures_gets_no_extra_room(
    parts: dict[str, Any],
) -> None:
    async with disk_with(31 * MIB) as service:
        assert await stored_error(service, modify(**parts)) == "store_full"
    async with disk_with(47 * MIB) as service:
        assert await stored_error(service, modify(**parts)) == CUT


@pytest.mark.parametrize(
    "options", [{"log": b"x" * 16_000}, {"completes": True}], ids=["log", "completion"]
)
async def test_failure_with_log_lines_or_as_a_completion_gets_extra_room(
    options: dict[str, Any],
) -> None:
    async with disk_with(20 * MIB) as service:
        assert await stored_error(service, modify(changes=[failure(**options)])) == CUT


async def test_failure_loses_a_result_that_does_not_fit() -> None:
    async with disk_with(31 * MIB) as service:
        assert await stored_error(service, modify(changes=[failure(result=b"1" * 5_000)])) == SHORT


async def test_cut_keeps_the_names_of_all_refused_steps() -> None:
    err = f"{NO_ROOM} {', '.join(['step 1000000 (attempt 1000000)'] * MAX_NAMED_RESULTS)}"
    async with disk_with(20 * MIB) as service:
        assert await stored_error(service, modify(changes=[failure(err)])) == err


@pytest.mark.parametrize(
    ("left_bytes", "expected"),
    [
        (2 * RESERVE_BYTES + MIB, LONG),
        (2 * RESERVE_BYTES + 1_000, SHORT),
        (2 * RESERVE_BYTES - 1_000, CUT),
        (20 * MIB, CUT),
    ],
    ids=["within share", "over share", "only operators have room", "nobody has room"],
)
async def test_share_of_disk_limits_failures_while_other_prefixes_have_room(
    tmp_path: Path, left_bytes: int, expected: str
) -> None:
    async with disk_with(left_bytes, tokens=Tokens(tmp_path, blog=["all:/blog/*"])) as service:
        assert await stored_error(service, modify(changes=[failure()])) == expected

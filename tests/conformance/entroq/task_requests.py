"""The protocol versions and the insert request that the EntroQ tests share."""

import pytest
from tests.support.protocols.entroq_peer import Entroq

PROTOCOLS = pytest.mark.parametrize("protocol", [1, 2])


async def put(eq: Entroq, queue: str = "/q", **fields: object) -> dict[str, object]:
    (task,) = (await eq.modify(inserts=[eq.insert(queue, **fields)]))["inserted"]  # type: ignore[arg-type]
    return dict(task)

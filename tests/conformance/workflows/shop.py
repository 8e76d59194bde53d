"""The app that the tests of the workflow verbs share, and a check for refusals."""

from typing import Any

import pytest
from tests.support.in_process.services import ask

import raftq
from raftq_cluster.service.refusals import Refusal

ORDER = "/mail/order"


async def code_of(service: Any, verb: str, **fields: Any) -> str:
    with pytest.raises(Refusal) as caught:
        await ask(service, verb, **fields)
    return caught.value.code


def shop(refunds: list[str]) -> raftq.App:
    app = raftq.App("/mail")

    async def charge(number: int) -> str:
        return f"receipt {number}"

    async def refund(receipt: str) -> None:
        refunds.append(receipt)

    @app.workflow
    async def order(flow, number: int) -> Any:
        await flow.options(undo=refund).step(charge, number)
        return await flow.receive("approved" if number % 2 else "paid")

    return app

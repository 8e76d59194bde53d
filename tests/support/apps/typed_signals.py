"""Type checks for signals and updates. Each line with ``type: ignore`` must be a type error, or the check fails."""

from typing import assert_type

import raftq

seats = raftq.Signal("seats", int, reply=str)
quote = raftq.Signal("quote", None, reply=list[int])
rename = raftq.Signal("rename", str, reply=None)
limit = raftq.Signal[int | None, str]("limit", int | None, reply=str)
paid = raftq.Signal("paid", bool)


async def receive(flow: raftq.AsyncFlow, sync_flow: raftq.Flow) -> None:
    assert_type(await flow.receive(paid), bool)
    assert_type(sync_flow.receive(paid), bool)
    assert_type(sync_flow.receive(rename), raftq.UpdateRequest[str, None])
    request = await flow.receive(seats)
    assert_type(request.value, int)
    request.reply(1)  # type: ignore[arg-type]
    _, either = await flow.receive_any(limit, paid, "other")
    if limit.matches(either):
        assert_type(either.value, int | None)


async def send(handle: raftq.WorkflowHandle[None]) -> None:
    assert_type(handle.update(seats, 5), str)
    assert_type(await handle.aupdate(quote), list[int])
    assert_type(handle.update(limit, None), str)
    handle.send(paid, True)
    handle.send("other", [1])
    handle.send("other")
    handle.update(seats, "5")  # type: ignore[misc]
    handle.send(paid, "yes")  # type: ignore[misc]

"""Every time field in the table of verbs refuses Unix seconds."""

from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
from msgspec import inspect

from raftq import InvalidRequest
from raftq.testing import ManualClock, MemoryQueue
from raftq.wire.documents import HeaderFilter, TimeMs
from raftq.wire.schedule_documents import DateMs
from raftq.wire.verbs import SPECS
from raftq_cluster.apis.verbs import VERBS, call
from raftq_cluster.service.refusals import Refusal

pytestmark = pytest.mark.asyncio

SECONDS = 1_800_000_000


def with_seconds(type_: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the path of each time in a type, with a value that has Unix seconds there."""
    if isinstance(type_, inspect.StructType):
        required = {it.name: example(it.type) for it in type_.fields if it.required}
        for field in type_.fields:
            if field.name.endswith("_ms") or field.name in ("version", "claims"):
                continue  # a duration or a counter, which can have the same bounds as a time
            for found, value in with_seconds(field.type, f"{path}.{field.name}"):
                yield found, required | {field.name: value}
    elif isinstance(type_, inspect.ListType):
        yield from ((found, [it]) for found, it in with_seconds(type_.item_type, f"{path}[0]"))
    elif type_ in (inspect.type_info(TimeMs), inspect.type_info(DateMs)):
        yield path.removeprefix("."), SECONDS


def example(type_: Any) -> Any:
    if isinstance(type_, inspect.StructType):
        return {it.name: example(it.type) for it in type_.fields if it.required}
    if isinstance(type_, inspect.ListType):
        return [example(type_.item_type)]
    if type_ == inspect.type_info(HeaderFilter):
        return "order=7"
    return 1 if isinstance(type_, inspect.IntType) else "/shop/mail"


# These have the bounds of a time, but are positions in a log.
POSITIONS = ("seen", "position", "offset", "after", "journal", "inbox", "stream", "entry")
CASES = [
    pytest.param(spec.name, field, document, id=f"{spec.name}-{field}")
    for spec in SPECS.values()
    for field, document in with_seconds(inspect.type_info(spec.request))
    if not field.endswith(POSITIONS)
]


async def test_cases_include_every_name_of_a_time():
    names = {str(case.values[1]).rpartition(".")[2] for case in CASES}
    assert names == {"at", "since", "until", "before", "start", "end"}


@pytest.mark.parametrize(("name", "field", "document"), CASES)
async def test_call_rejects_unix_seconds(node, name, field, document):
    verb = VERBS[name]
    with pytest.raises(Refusal, match=r"Unix seconds.*milliseconds") as refused:
        await call(node.service, verb, msgspec.convert(document, verb.request))
    assert (refused.value.code, refused.value.field) == ("invalid", field)


@pytest.mark.parametrize("at", [1, 10**9 - 1, 10**10, SECONDS * 10**6])
async def test_put_accepts_other_times(client, clock, at):
    assert (await client.put("q", at=at)).at == max(at, clock.time_ms())


@pytest.mark.parametrize("at", [10**9, 10**10 - 1])
async def test_put_rejects_the_range_of_seconds_unless_the_clock_is_near_1970(client, at):
    with pytest.raises(InvalidRequest):
        await client.put("q", at=at)
    async with MemoryQueue(clock=ManualClock(0)).async_client() as early:
        assert (await early.put("q", at=at)).at == at

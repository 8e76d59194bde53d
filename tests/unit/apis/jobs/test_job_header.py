"""A job's header and result are stored beside its value, which the node passes on as it is."""

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio
from msgspec import UNSET, Raw, json

from raftq.wire.formats import decode
from raftq_cluster.apis.verbs import VERBS, call
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.service import Service

pytestmark = pytest.mark.asyncio

# Any decoding and encoding would change the spaces, the escape and the repeated key.
VALUE = b'{ "\\u0061": 1, "a": 2, "#": {"result": 3, "progress": 4} }'
DONE = "/a/q/done/gc=0"


@pytest_asyncio.fixture
async def service() -> AsyncIterator[Service]:
    made = Service(MemoryBackend(seed=1), limits=Limits(max_value_bytes=2**18))
    await made.start()
    await ask(made, "modify", inserts=[{"queue": "/a/q", "id": "t", "value": Raw(VALUE)}])
    yield made
    await made.stop()


async def ask(service: Service, verb: str, **fields: Any) -> Any:
    document = decode(json.encode(fields), VERBS[verb].request)
    return (await call(service, VERBS[verb], document))[1]


async def change(service: Service, **fields: Any) -> Any:
    version = (await ask(service, "task", id="t")).version
    await ask(service, "modify", changes=[{"id": "t", "version": version, **fields}])
    return await ask(service, "task", id="t")


async def test_claim_returns_value_of_job_with_header_byte_for_byte(service: Service) -> None:
    await change(service, job_header={"incompatible_since": 1})
    (task,) = (await ask(service, "claim", queues=["/a/q"])).tasks
    assert bytes(task.value) == VALUE
    assert bytes(task.job_header) == b'{"incompatible_since":1}'


async def test_job_takes_nothing_from_the_value(service: Service) -> None:
    await change(service, queue=DONE, delay_ms=60_000)
    job = await ask(service, "job", id="t")
    assert (job.state, job.result, job.progress) == ("finished", UNSET, UNSET)
    assert bytes(job.arguments) == VALUE


async def test_change_sets_value_and_job_header_independently(service: Service) -> None:
    await change(service, value=1, job_header={"mine": 1})
    assert bytes((await change(service, value=2)).job_header) == b'{"mine":1}'
    task = await change(service, job_header={})
    assert (bytes(task.value), task.job_header) == (b"2", UNSET)


async def test_result_is_kept_only_in_a_done_queue(service: Service) -> None:
    assert (await change(service, queue="/a/q/err", result={"value": 1})).result is UNSET
    await change(service, queue=DONE, delay_ms=60_000, result={"value": 2})
    assert bytes((await change(service, queue=DONE, priority=1)).result) == b'{"value":2}'
    assert (await change(service, queue="/a/q")).result is UNSET


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"job_header": [1]}, "invalid"),
        ({"job_header": dict.fromkeys(map(str, range(20_000)), 0)}, "too_large"),
        ({"job_header": {"meta": "x" * 2**19}}, "too_large"),
        ({"queue": DONE, "result": 7}, "invalid"),
        ({"queue": DONE, "result": {"value": "x" * 2**19}}, "too_large"),
    ],
)
async def test_change_refuses_header_or_result_that_cannot_be_kept(
    service: Service, fields: dict[str, Any], code: str
) -> None:
    with pytest.raises(Refusal) as refusal:
        await change(service, **fields)
    assert refusal.value.code == code


async def test_insert_limits_value_and_job_header_together(service: Service) -> None:
    insert = {"queue": "/a/q", "job_header": {"meta": "x" * 200_000}}
    await ask(service, "modify", inserts=[insert])
    with pytest.raises(Refusal, match="max_value_bytes"):
        await ask(service, "modify", inserts=[insert | {"value": "x" * 200_000}])

"""The generated requests cover every declared field and setting, and a node accepts them."""

from collections import Counter
from collections.abc import Iterator
from random import Random
from typing import Any

import pytest
from msgspec import inspect, json
from tests.support.in_process.node import ManualClock
from tests.workloads.generator import (
    SPECIAL_QUEUES,
    WRITE_VERBS,
    Document,
    RequestGenerator,
    request_type,
)

from raftq_cluster.apis import verbs
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.service.ids import id_source
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.service import Service

MAX_REQUESTS = 50_000


def declared_paths(path: str, declared: inspect.Type) -> Iterator[str]:
    """Yield the path of every field, such as ``modify.inserts.group``."""
    yield path
    match declared:
        case inspect.Metadata():
            yield from declared_paths(path, declared.type)
        case inspect.ListType():
            yield from declared_paths(path, declared.item_type)
        case inspect.StructType():
            for field in declared.fields:
                yield from declared_paths(f"{path}.{field.encode_name}", field.type)


def used_paths(path: str, value: Any) -> Iterator[str]:
    """Yield the path of every field of a request, and each string as ``PATH=VALUE``."""
    yield f"{path}={value}" if isinstance(value, str) else path
    yield path
    for item in value if isinstance(value, list) else ():
        yield from used_paths(path, item)
    for name, item in value.items() if isinstance(value, dict) else ():
        yield from used_paths(f"{path}.{name}", item)


async def send(service: Service, verb: str, document: Document) -> Document:
    known = verbs.VERBS[verb]
    # The test must not wait, and whether a claim waits does not decide whether it is accepted.
    sent = document | {"wait_ms": 0} if "wait_ms" in document else document
    request = json.decode(json.encode(sent), type=known.request)
    _, reply = await verbs.call(service, known, request)
    return json.decode(json.encode(reply), type=Document)


@pytest.mark.asyncio
@pytest.mark.slow
async def test_request_generator_uses_every_field_in_an_accepted_request() -> None:
    # Responses steer the generator, so the clock, the seed and the ids must be the same in every run.
    clock, generator = ManualClock(), RequestGenerator("/", Random(1))
    service = Service(MemoryBackend(clock, seed=1), ids=id_source("t"))
    service.register_callbacks()
    unused = {path for verb in WRITE_VERBS for path in declared_paths(verb, request_type(verb))}
    unused |= {f"modify.inserts.queue={generator.folder}{name}" for name in SPECIAL_QUEUES}
    unused |= {f"configure.order={order}" for order in ("random", "fifo", "priority")}
    unused |= {"modify_and_claim.modify.deletes", "modify_and_claim.claim.idempotency_key"}
    assert {"modify.inserts.keep_ms", "configure.rate_per_group"} <= unused
    unused.remove("configure.retention_ms")  # the generator has no SQS queue
    requests, refusals = 0, Counter[str]()
    while unused and requests < MAX_REQUESTS:
        requests += 1
        clock.now_ms += 1
        verb, document = generator.request()
        try:
            response = await send(service, verb, document)
        except Refusal as refusal:
            refusals[refusal.code] += 1
        else:
            generator.observe(document, response)
            unused.difference_update(used_paths(verb, document))
    assert unused == set()
    assert refusals.keys() <= {"dependency", "invalid", "store_full", "task_not_found"}
    assert refusals["invalid"] < requests / 10
    assert refusals.total() < requests / 2

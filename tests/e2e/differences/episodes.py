"""Generate requests: the workloads' writes, the reference's examples aimed at live tasks, and TaskQ's verbs."""

from collections.abc import Iterator
from random import Random
from typing import Final

from raftq.wire.verbs import SPECS
from raftq_cluster.servers.http.examples import EXAMPLES
from tests.workloads.generator import (
    CLAIMANT,
    WRITE_VERBS,
    Document,
    RequestGenerator,
    request_type,
)

LINES: Final = {
    "enq": "{} 5 hello", "deq": "{}", "touch": "{} 1", "nack": "{} 1 20", "stats": "{}", "ack": "{} 1", "ping": "",
}  # fmt: skip
# These verbs, like those below /v1/cluster, depend on the machine or on background work.
_UNREPEATABLE: Final = ("problems", "workers", "delete_history")
_EXAMPLE_VERBS: Final = [
    name
    for name, spec in SPECS.items()
    if name not in (*WRITE_VERBS, *_UNREPEATABLE, "modify_and_claim")
    and "/cluster" not in spec.path
]


class Episode(RequestGenerator):
    """The requests below one prefix, which no other episode reads or changes."""

    def __init__(self, prefix: str, rng: Random, now_ms: int) -> None:
        super().__init__(prefix, rng)
        self._now_ms = now_ms

    def requests(self) -> Iterator[tuple[str, Document]]:
        """Create a schedule, a workflow, and ready, held and failed tasks. Then yield random requests for ever."""
        queue = self.folder + "a"
        failed = {"queue": f"{queue}/err", "err": "no such mailbox", "value": {}}
        yield "set_schedule", self._example("set_schedule")
        yield "modify", {"inserts": [failed, *[{"queue": queue, "value": {}, "group": "g"}] * 3]}
        yield "claim", {"queues": [queue], "claimant": CLAIMANT, "limit": 2}
        yield "start_workflow", self._example("start_workflow")
        # Random requests rarely form these sequences.
        held = {"id": next(reversed(self._tasks), ""), "version": 1, "queue": self.folder + "b"}
        done = held | {"queue": f"{queue}/done/gc=0", "delay_ms": 60_000}
        dead = held | failed | {"delay_ms": 0}
        sequences: list[list[tuple[str, Document]]] = [
            [("modify", {"claimant": CLAIMANT, "changes": [held]})],
            [(verb, self._example(verb)) for verb in ("cancel", "fork_workflow")],
            [("modify", {"claimant": CLAIMANT, "changes": [done]}), ("rerun", {"id": held["id"]})],
            [("modify", {"claimant": CLAIMANT, "changes": [dead]}), ("failure", {"queue": queue})],
            [(verb, {"line": line.format(self.folder + "b")}) for verb, line in LINES.items()],
        ]
        yield from self._rng.choice(sequences)
        while True:
            yield self._draw()

    def _draw(self) -> tuple[str, Document]:
        if self._rng.random() < 0.5:
            verb, request = self.request()
        else:
            verb = self._rng.choice(_EXAMPLE_VERBS)
            request = self._example(verb)
            if fields := request_type(verb).fields:
                field = self._rng.choice(fields)
                request.setdefault(field.encode_name, self._value(field.name, field.type))
        if "since" in request:  # in milliseconds, or mistakenly in seconds
            request["since"] = self._now_ms // self._rng.choice((1, 1_000))
        request.pop("wait_ms", None)
        return verb, request

    def _example(self, verb: str) -> Document:
        queue = self.folder + "a"
        example = EXAMPLES[verb].request
        live = {
            "id": self._string("ids"), "path": self.folder, "prefix": [self.folder], "workflow": queue,
            "queue": queue if "key" in example else self.queue(), "to": self.folder + "b",
            "namespace": self._string("namespace"), "step": 0,
        }  # fmt: skip
        filters = ("after", "err", "text", "state", "signal")  # their examples would match nothing
        return {name: live.get(name, example[name]) for name in example if name not in filters}

    def state_reads(self) -> list[tuple[str, Document]]:
        """Return the requests that show what a write has done to this episode's state."""
        return [
            ("queues", {"prefix": [self.folder]}),
            ("tasks", {"id": list(self._tasks) or ["none"]}),
            *(("groups", {"queue": self.folder + name}) for name in "ab"),
            ("docs", {"namespace": self.folder + "docs"}),
            ("settings", {}),
        ]

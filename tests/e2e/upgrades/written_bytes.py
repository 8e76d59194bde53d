"""A program: prints what this version of raftq writes in the first log format. Each version must print the same."""

import sys
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from raftq.wire.verbs import SPECS
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.codec.entries import encode_segment
from raftq_cluster.codec.snapshots import encode_chunk
from raftq_cluster.core.handlers.store import uploads
from raftq_cluster.core.rules import FIRST
from raftq_cluster.core.snapshots.export import ExportParts
from raftq_cluster.service.protocol import requests
from raftq_cluster.service.service import Service
from tests.support.state_machine.golden import fingerprint
from tests.swarm import frozen

_EPISODES: Final = 20
_MODIFY: Final = {
    "inserts": [{"queue": "/q", "key": "k", "headers": {"a": "b"}}],
    "changes": [{"id": "a", "version": 0, "cancel": "why"}],
    "deletes": [{"id": "b", "version": 0, "force": True}],
    "doc_inserts": [{"namespace": "/docs", "key": "k"}],
}
_REQUESTS: Final[list[tuple[str, dict[str, Any]]]] = [
    ("modify", _MODIFY),
    ("configure", {"pattern": "/q"}),
    ("configure", {"pattern": "/q", "paused": True, "only": ["paused"]}),
]


def _written() -> Iterator[object]:
    """Yield log segments with their fingerprints, and then snapshots, digests, applied hashes and exports."""
    service = Service(MemoryBackend(), ids=lambda: "new")
    for verb, fields in _REQUESTS:
        document = msgspec.convert(fields | {"idempotency_key": "k"}, SPECS[verb].request)
        operation = getattr(requests, f"{verb}_of")(service, document)
        yield encode_segment([operation, uploads.split(operation, "upload", 9)[1]])
    for episode in frozen.read(FIRST)[:_EPISODES]:
        machine = frozen.replay(episode.log, FIRST)
        export = ExportParts()
        for chunk in machine.snapshot():
            yield encode_chunk(chunk)
            yield from map(encode_chunk, filter(None, map(export.add, chunk)))
        yield fingerprint(machine), encode_chunk(export.flush()), export.digest


if __name__ == "__main__":
    assert not frozen.unlisted_names()
    sys.stdout.writelines(f"{item!r}\n" for item in _written())

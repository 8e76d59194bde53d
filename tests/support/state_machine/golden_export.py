"""The golden file that pins the format of ``raftq export``. ``scripts/generate vectors`` writes it."""

from typing import Final

from raftq.wire.export_file import ExportHeader, RecordCounts, Writer
from raftq_cluster.codec.snapshots import encode_chunk
from tests.support.state_machine.golden import EXPORT_ID, VECTORS, snapshot_records
from tests.support.state_machine.machine_pair import START_MS
from tests.support.state_machine.moves import Cut

EXPORT: Final = VECTORS / "export.raftq"


def export_file() -> bytes:
    """Return the bytes of a complete export file."""
    state = Cut([snapshot_records()])
    writer = Writer()
    header = ExportHeader(
        format=2, records=3, id=EXPORT_ID, made_at=START_MS, version="0.1.0", backend="raft",
        cluster_id="c1", index=21, seq=state.seq,
    )  # fmt: skip
    pieces = [writer.header(header), *[writer.part(encode_chunk(part)) for part in state.cut]]
    return b"".join([*pieces, writer.footer(RecordCounts(**state.counts), state.state_digest)])


if __name__ == "__main__":
    EXPORT.write_bytes(export_file())

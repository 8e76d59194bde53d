"""Read an export file, and refuse it if the relay would consume its old queues; see ``old_queues``."""

from collections.abc import AsyncIterator

from raftq.wire.export_file import ExportHeader
from raftq_cluster.core.rules import TOPICS
from raftq_cluster.core.snapshots.snapshot import Record
from raftq_cluster.service.backup import IncomingFile
from raftq_cluster.service.topics.old_queues import check_import


class CheckedFile(IncomingFile):
    """An ``IncomingFile`` whose ``parts`` also raises ``import_refused``. An import that pauses the queues is safe."""

    _is_at_risk = False

    async def open(self) -> ExportHeader:
        header = await super().open()
        is_upgraded = header.log_format < TOPICS.log_format <= self._log_format
        self._is_at_risk = is_upgraded and not self.is_paused
        return header

    async def parts(self) -> AsyncIterator[list[Record]]:
        async for records in super().parts():
            if self._is_at_risk:
                check_import(records)
            yield records

"""The progress of an import."""


class ImportProgress:
    """An import that has begun; see :mod:`raftq_cluster.core.handlers.store.state_import`."""

    __slots__ = ("failure", "id", "parts", "seqs")

    def __init__(self, id_: str, parts: int, failure: str) -> None:
        self.id = id_  # id of the export file
        self.parts = parts  # number of parts imported so far
        self.failure = failure  # why the import has failed; "" if it can continue
        self.seqs: set[int] = set()  # the insertion numbers imported so far, to detect duplicates

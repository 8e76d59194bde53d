"""The limits of one node. An error names the limit that was exceeded; ``docs/reference/settings.md`` lists them all."""

import sys
from dataclasses import dataclass
from typing import Annotated

from raftq.wire.sizes import DEFAULT_VALUE_BYTES, MAX_ENVELOPE_BYTES, body_limit
from raftq_cluster.backends.api import MAX_LISTING_BYTES


@dataclass(frozen=True, kw_only=True, slots=True)
class Limits:
    """Limits in bytes or counts. All are inclusive."""

    # The limits in this first block are configurable. Their descriptions for the manual are in ``config.settings``.
    max_body_bytes: int = body_limit(DEFAULT_VALUE_BYTES)  # size of a request
    max_value_bytes: int = DEFAULT_VALUE_BYTES  # size of one value, result or doc
    max_operations: int = 1_000  # the most inserts, changes, deletes and other parts in one modify
    # With less free disk space, inserts are refused. The remaining space is for finishing the existing tasks.
    min_disk_free_bytes: int = 64 * 2**20
    max_waiters: int = 10_000  # the most claims that may wait for a task at this node
    max_connections: int = 4_096  # the most open connections on each listening port
    # The most requests per second on one connection of the text protocol. Further requests are delayed. 0 means no
    # limit.
    max_text_rate: int = 0
    # Size of the values, headers and error texts in memory, plus each task's overhead. At this size, inserts are
    # refused.
    max_stored_bytes: int = 4 * 2**30
    # Like ``max_stored_bytes``, but including the values that are not in memory; 0 means no limit. It is only for
    # PostgreSQL, because a node cannot see how full the database's disk is.
    max_database_bytes: int = 0

    # The limits below are not configurable. The manual takes their descriptions from the annotations.
    max_envelope_bytes: Annotated[
        int, "a request without its values; a whole request of SQS, EntroQ or TaskQ's HTTP API"
    ] = MAX_ENVELOPE_BYTES
    max_err_bytes: Annotated[int, "the error text of a task"] = 64 * 2**10
    max_task_header_bytes: Annotated[int, "all headers of a task, as a JSON object"] = 256 * 2**10
    max_listing_bytes: Annotated[int, "all values and headers in one list of tasks"] = (
        MAX_LISTING_BYTES
    )
    max_readers: Annotated[int, "requests and streams that wait for events at one node"] = 1_000
    max_exports: Annotated[int, "exports that one node sends at the same time"] = 3
    max_receiving_bytes: Annotated[
        int, "all requests that a node is receiving, or has not responded to yet"
    ] = 256 * 2**20
    max_sending_bytes: Annotated[int, "all responses that their clients have not read yet"] = (
        256 * 2**20
    )

    @property
    def database_limit_bytes(self) -> int:
        """The same as ``max_database_bytes``, except that "no limit" is ``sys.maxsize`` instead of 0."""
        return self.max_database_bytes or sys.maxsize

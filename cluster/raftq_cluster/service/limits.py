"""The limits of one node. An error names the limit that was exceeded; ``docs/reference/settings.md`` lists them all."""

from dataclasses import dataclass
from typing import Annotated


@dataclass(frozen=True, kw_only=True, slots=True)
class Limits:
    """Limits in bytes or counts. All are inclusive."""

    # These are settings, which ``config.settings`` describes for the manual.
    body_bytes_max: int = 4 * 2**20  # size of a request, and so of its part of a log entry
    value_bytes_max: int = 2**20  # size of one task's value
    operations_max: int = 1_000  # inserts, changes, deletes and so on in one modify
    # With less free disk space, inserts are refused. The remaining space is for finishing the existing tasks.
    disk_free_bytes_min: int = 64 * 2**20
    waiters_max: int = 10_000  # claims waiting at this node
    connections_max: int = 4_096  # per listener
    # Requests a second on one text connection; further requests are delayed. 0 means no limit.
    text_rate_max: int = 0
    # Total size of values and error texts, plus 400 bytes for each task. When it is reached, inserts are refused.
    bytes_held_max: int = 4 * 2**30

    # These are not settings. The manual takes their descriptions from the annotations.
    err_bytes_max: Annotated[int, "the error text of a task"] = 64 * 2**10
    listing_bytes_max: Annotated[int, "all values in one list of tasks"] = 64 * 2**20
    readers_max: Annotated[int, "requests and streams that wait for events at one node"] = 1_000
    exports_max: Annotated[int, "exports that one node sends at the same time"] = 3
    receiving_bytes_max: Annotated[
        int, "all requests that a node is receiving, or has not answered yet"
    ] = 256 * 2**20
    sending_bytes_max: Annotated[int, "all answers that their clients have not read yet"] = (
        256 * 2**20
    )

"""Show what the nodes logged while no write was acknowledged."""

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Final

from tests.chaos.availability import Gap
from tests.soak.events import Started

_MARGIN_S: Final = 1.0  # a node that was blocked reports that afterwards
_LINES_PER_NODE: Final = 8
_NODE_LOGS: Final = "[nm]*.log"  # n1 is an original node, and m1 a replacement


def describe_pauses(gaps: Sequence[Gap], started: Started, folder: Path) -> Iterator[str]:
    """Yield a heading for each pause, and the nodes' lines with their times from its beginning."""
    logs = {path.stem: [*_records(path)] for path in sorted(folder.glob(_NODE_LOGS))}
    for gap in gaps:
        offset_s = gap.began_s - started.at_s
        faults = ", ".join(sorted(gap.faults)) or "no fault"
        yield f"writes paused for {gap.seconds:.1f} s after {offset_s:.0f} s ({faults})"
        began_s = started.unix_s + offset_s
        for node, records in logs.items():
            lines = [
                f"  {node} {at_s - began_s:+.1f} s  {text}"
                for at_s, text in records
                if -_MARGIN_S <= at_s - began_s <= gap.seconds + _MARGIN_S
            ]
            yield from lines[:_LINES_PER_NODE]
            if len(lines) > _LINES_PER_NODE:
                yield f"  {node} and {len(lines) - _LINES_PER_NODE} more lines"


def _records(path: Path) -> Iterator[tuple[float, str]]:
    for line in path.read_text(errors="replace").splitlines():
        with suppress(ValueError):  # such as the last line of a killed node
            fields = json.loads(line)
            at_s = datetime.fromisoformat(fields.pop("ts")).timestamp()
            words = [fields.pop("event"), *(f"{name}={it}" for name, it in fields.items())]
            yield at_s, " ".join(words)[:200]

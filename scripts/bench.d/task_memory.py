"""The resident memory of each kind of task, compared with what counts towards ``max_stored_bytes``.

Each figure is the larger of two states, each in a process of its own: one built by operations, one from a snapshot.
"""

import json
import multiprocessing
import sys
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from core_apply import resident_bytes

from task_kinds import KINDS, counted_bytes, filled, restored, snapshot_of

# Just above a size at which Python's dicts grow, where they have the most unused space.
TASKS = 44_000


def build(kind: str, tasks: int, folder: Path) -> tuple[int, int]:
    before = resident_bytes()
    machine = filled(kind, tasks)
    used = resident_bytes() - before
    for number, chunk in enumerate(snapshot_of(machine)):
        (folder / f"{number:09d}").write_bytes(chunk)
    return used, counted_bytes(machine)


def restore(folder: Path) -> int:
    chunks = map(Path.read_bytes, sorted(folder.iterdir()))
    before, _machine = resident_bytes(), restored(chunks)
    return resident_bytes() - before


def in_new_process(function: Callable[..., Any], *arguments: object) -> Any:
    with multiprocessing.get_context("fork").Pool(1) as pool:
        return pool.apply(function, arguments)


def main() -> None:
    tasks = int(sys.argv[1]) if len(sys.argv) > 1 else TASKS
    rows = []
    for kind in KINDS:
        # Use new processes, because memory that an earlier measurement has freed would be reused and not counted.
        with TemporaryDirectory() as folder:
            built, counted = in_new_process(build, kind, tasks, Path(folder))
            loaded = in_new_process(restore, Path(folder))
        note = (
            f"bytes: {built // tasks} built, {loaded // tasks} restored, {counted // tasks} counted"
        )
        ratio = 100 * max(built, loaded) / counted
        name = f"memory vs. counted: {kind}"
        rows.append({"name": name, "value": ratio, "unit": "%", "better": "lower", "note": note})
    print(json.dumps(rows))


if __name__ == "__main__":
    main()

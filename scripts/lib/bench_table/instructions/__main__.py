"""The command line of ``scripts/bench instructions``."""

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench_table.earlier import unpacked
from bench_table.instructions.lockstep import Lockstep, build_library
from bench_table.instructions.rows import ROWS, Count, Scene
from bench_table.running import FOLDER, BenchmarkFailedError
from ready_line import without_settings

# These imports write the bytecode caches, because compiling under valgrind is slow.
_IMPORTS: Final = (
    "import raftq.cli.subcommands.work, raftq_cluster.process.cli, raftq_cluster.process.main,"
    " raftq_cluster.backends.raft.backend, floor, workloads"
)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="scripts/bench instructions",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        description="Count the instructions of one operation in the working tree, in user space.\n"
        "The counts repeat within 2 %, also on a busy machine. Needs Linux, valgrind and cc.",
        epilog="rows:\n" + "\n".join(f"  {name:12}{row.description}" for name, row in ROWS.items()),
    )
    add = parser.add_argument
    add("rows", nargs="*", metavar="ROW", help="which rows, default all")
    add("--of", metavar="COMMIT", help="count that commit instead of the working tree")
    add("--beside", metavar="COMMIT", help="also count that commit, and print the ratios")
    add("--floor", action="store_true", help="also count a minimal program on the same libraries")
    add("--save", type=Path, metavar="FILE", help="keep the counts for --against")
    add("--against", type=Path, metavar="FILE", help="print the ratios to saved counts")
    given = parser.parse_args()
    if unknown := sorted(set(given.rows) - set(ROWS)):
        parser.error(f"unknown row: {', '.join(unknown)}")
    if given.against and not given.against.is_file():
        parser.error(f"no such file: {given.against}")
    if missing := [tool for tool in ("valgrind", "cc") if not shutil.which(tool)]:
        parser.error(f"install {' and '.join(missing)} first, as in: apt-get install valgrind gcc")
    return given


def measure(
    names: Sequence[str], folder: Path, commit: str | None = None, *, is_floor: bool = False
) -> dict[str, Count]:
    """Count some rows of a commit, the working tree or the floor. Their files go into a new folder."""
    counts = {}
    folder.mkdir()
    library = build_library(folder)
    with unpacked(commit) as version:
        paths = os.pathsep.join([version["PYTHONPATH"], str(FOLDER), str(FOLDER / "peers")])
        env = without_settings() | {"PYTHONPATH": paths, "PYTHONHASHSEED": "0"}
        env.pop("PYTHONDONTWRITEBYTECODE", None)
        subprocess.run([sys.executable, "-P", "-c", _IMPORTS], env=env, cwd=folder, check=False)
        for name in names:
            print(f"{name}, {folder.name} …", file=sys.stderr, flush=True)
            (folder / name).mkdir()
            with Lockstep(folder / name, library, env) as lockstep:
                counts[name] = ROWS[name].measure(Scene(lockstep, is_floor=is_floor))
    return counts


def table(ours: dict[str, Count], others: dict[str, dict[str, Count]]) -> str:
    """Return a line for each row and version, in thousands of instructions."""

    def figures(count: Count) -> str:
        return "".join(f"{part / 1_000:10,.1f}" for part in (*count, sum(count)))

    lines = [f"{'thousands of instructions':28}{'nodes':>10}{'client':>10}{'total':>10}"]
    for name, count in ours.items():
        lines += [f"{name}: {ROWS[name].description}", f"  {'this version':26}{figures(count)}"]
        lines += [
            f"  {label:26}{figures(other)}   this version: x{sum(count) / sum(other):.3f}"
            for label, counts in others.items()
            if (other := counts.get(name))
        ]
    return "\n".join(lines)


def main() -> int:
    given = arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the processes are ended
    names = list(dict.fromkeys(given.rows or ROWS))
    others = {}
    if given.against:
        saved = json.loads(given.against.read_text())
        others[given.against.name] = {name: Count(*count) for name, count in saved.items()}
    with tempfile.TemporaryDirectory(prefix="raftq-instructions-") as temporary:
        folder = Path(temporary)
        try:
            if given.beside:
                others[given.beside] = measure(names, folder / "earlier", given.beside)
            ours = measure(names, folder / "current", given.of)
            if given.floor:
                with_floor = [name for name in names if ROWS[name].has_floor]
                others["floor"] = measure(with_floor, folder / "floor", is_floor=True)
        except (BenchmarkFailedError, subprocess.CalledProcessError) as error:
            print(error, file=sys.stderr)
            return 1
    print(table(ours, others))
    if given.save:
        given.save.write_text(json.dumps(ours) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())

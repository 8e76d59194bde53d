"""``scripts/fuzz``: runs searches, updates the corpus, and regenerates the seeds."""

import argparse
import os
import re
import subprocess
import sys
import time
from pathlib import Path
from typing import Final, NamedTuple

from tests.fuzz.corpus import (
    MAX_FOUND,
    MAX_FOUND_BYTES,
    NAMES,
    input_name,
    load_corpus,
    save_corpus,
    target,
    with_fresh_seeds,
)

SCRATCH: Final = Path(".fuzz")  # libFuzzer's working corpus and crashes; not committed
MAX_INPUT_BYTES: Final = 4_096
MAX_INPUT_S: Final = 20  # an input that takes longer counts as a hang
MAX_MEMORY_MIB: Final = 1_024
_STATISTIC: Final = re.compile(r"^stat::(\w+):\s+(\d+)$", re.MULTILINE)


class Search(NamedTuple):
    """The result of fuzzing one target."""

    name: str
    seconds: float
    executions: int
    corpus_size: (
        int  # the number of inputs in the working corpus, including those from earlier searches
    )
    peak_mib: int
    crashes: list[Path]  # the crash files that this search has created
    code: int = 0  # libFuzzer's exit code, which also reveals a crash whose file already existed

    def crash_summary(self) -> str:
        """Return the text for the "crashes" column of the report."""
        labels = [str(path) for path in self.crashes]
        if self.code or not self.executions:
            labels.append(f"did not complete (exit code {self.code})")
        return " ".join(labels) or "none"

    def is_clean(self) -> bool:
        """Return whether the search ran to completion without a crash."""
        return bool(self.executions) and not (self.crashes or self.code)


def search(name: str, seconds: int) -> Search:
    """Fuzz one target for ``seconds``."""
    corpus = SCRATCH / name
    crashes = SCRATCH / "crashes"
    corpus.mkdir(parents=True, exist_ok=True)
    crashes.mkdir(exist_ok=True)
    for label, data in load_corpus(name).items():
        (corpus / label).write_bytes(data)
    before = set(crashes.iterdir())
    flags = [
        f"-max_total_time={seconds}", f"-max_len={MAX_INPUT_BYTES}", f"-timeout={MAX_INPUT_S}",
        f"-rss_limit_mb={MAX_MEMORY_MIB}", f"-artifact_prefix={crashes}/{name}-", "-print_final_stats=1",
        "-verbosity=1", str(corpus),
    ]  # fmt: skip
    began_s = time.monotonic()
    process = subprocess.run(
        [sys.executable, "-m", "tests.fuzz.libfuzzer", name, *flags],
        capture_output=True, text=True, errors="replace", check=False,
    )  # fmt: skip
    took_s = time.monotonic() - began_s
    found = sorted(set(crashes.iterdir()) - before)
    if found or process.returncode:
        print(process.stdout[-3_000:], process.stderr[-3_000:], sep="\n", file=sys.stderr)
    statistics = {label: int(number) for label, number in _STATISTIC.findall(process.stderr)}
    return Search(
        name, took_s, statistics.get("number_of_executed_units", 0), sum(1 for _ in corpus.iterdir()),
        statistics.get("peak_rss_mb", 0), found, process.returncode,
    )  # fmt: skip


def save_new_inputs(name: str) -> None:
    """Add the inputs with new coverage to the corpus, with libFuzzer's merge."""
    corpus = SCRATCH / name
    merged = SCRATCH / f"{name}.least"
    merged.mkdir(exist_ok=True)
    for path in merged.iterdir():
        path.unlink()
    for label, data in with_fresh_seeds(name).items():
        (merged / label).write_bytes(data)
    labels = set(with_fresh_seeds(name))
    launcher = (SCRATCH / f"search-{name}").absolute()
    launcher.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m tests.fuzz.libfuzzer {name} "$@"\n')
    launcher.chmod(0o700)
    subprocess.run(
        [sys.executable, "-m", "tests.fuzz.libfuzzer", name, "-merge=1", str(merged), str(corpus)],
        stderr=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        env=os.environ | {"RAFTQ_FUZZ_AGAIN": str(launcher)},
        check=True,
    )
    new = sorted(
        (path.read_bytes() for path in merged.iterdir() if path.name not in labels), key=len
    )
    inputs = with_fresh_seeds(name)
    room = MAX_FOUND - sum(1 for label in inputs if label.startswith("found-"))
    fitting = [data for data in new if len(data) <= MAX_FOUND_BYTES and data not in inputs.values()]
    save_corpus(name, inputs | {input_name(data): data for data in fitting[: max(0, room)]})


def main() -> int:
    """Run the command, and return its exit code."""
    parser = argparse.ArgumentParser(prog="scripts/fuzz", description=__doc__)
    parser.add_argument(
        "target",
        choices=[*NAMES, "all", "seeds"],
        help="the target to fuzz; 'seeds' regenerates the seed inputs",
    )
    parser.add_argument("--seconds", type=int, default=60, help="the time per target (default 60)")
    parser.add_argument(
        "--keep", action="store_true", help="save inputs with new coverage in tests/fuzz/corpus"
    )
    parser.add_argument("--input", type=Path, help="run the target on this file only")
    options = parser.parse_args()
    if options.target == "seeds":
        for name in NAMES:
            save_corpus(name, with_fresh_seeds(name))
        return 0
    if options.input is not None:
        target(options.target).fuzz(options.input.read_bytes())
        print("the input violates no property")
        return 0
    names = NAMES if options.target == "all" else (options.target,)
    print(f"{'target':18}{'executions':>12}{'exec/s':>10}{'inputs':>8}{'MiB':>6}  crashes")
    is_clean = True
    for name in names:
        done = search(name, options.seconds)
        rate = done.executions / max(done.seconds, 1)
        print(
            f"{name:18}{done.executions:12,}{rate:10,.0f}{done.corpus_size:8}{done.peak_mib:6}  {done.crash_summary()}",
            flush=True,
        )
        is_clean = is_clean and done.is_clean()
        if options.keep:
            save_new_inputs(name)
    return 0 if is_clean else 1


if __name__ == "__main__":
    sys.exit(main())

"""Write the README's speed table, and the tables and the chart of the manual, from ``docs/benchmarks.json``.

That file has the medians of one run, by ``"quantity: system"``, and names its interpreter and its machine. The text
around the tables is written by hand, except for the lines about those two.
"""

import json
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).resolve().parents[2]


class Workload(NamedTuple):
    """A quantity of the benchmarks, and its name in the manual."""

    quantity: str
    label: str
    unit: str = "/s"  # or " ms"


DEFAULTS: Final = Workload("1 KB, defaults", "jobs of 1 KB, default settings")
PREFETCH: Final = Workload("3 nodes, 8 workers that hold 32", "8 workers, prefetch 32")
POSTGRES: Final = Workload("PostgreSQL", "tasks of 64 bytes, 32 producers")
THREE_NODES: Final = Workload("3 nodes, cycles over HTTP", "three nodes, HTTP")
FIVE_NODES: Final = Workload("5 nodes, cycles over HTTP", "five nodes, HTTP")

# For each heading in the manual, the compared systems and the workloads. Each measured pair becomes a table row.
SECTIONS: Final = {
    "NATS JetStream on three and five nodes": (
        ("NATS",),
        (
            THREE_NODES,
            FIVE_NODES,
            Workload("3 nodes, cycles over text", "three nodes, text protocol"),
            Workload("5 nodes, cycles over text", "five nodes, text protocol"),
        ),
    ),
    "RabbitMQ on three nodes": (
        ("RabbitMQ",),
        (
            Workload("3 nodes, 8 workers that hold 1", "8 workers, prefetch 1"),
            Workload("3 nodes, 64 workers that hold 1", "64 workers, prefetch 1"),
            PREFETCH,
            Workload("3 nodes, pickup latency, same node", "pickup latency, worker on the leader", " ms"),
            Workload("3 nodes, pickup latency, another node", "pickup latency, worker on a follower", " ms"),
        ),
    ),
    "Queues on PostgreSQL": (("PgQueuer", "Procrastinate"), (POSTGRES,)),
    "Job libraries on Redis": (
        ("Celery", "Dramatiq", "Taskiq"),
        (
            DEFAULTS,
            Workload("1 KB, 16 slots", "jobs of 1 KB, 16 slots"),
            Workload("2 worker processes", "empty jobs, two tuned processes"),
            Workload("enqueue one", "latency of an enqueue", " ms"),
        ),
    ),
    "Async job libraries on Redis": (
        ("blitzq", "ardiq", "BullMQ"),
        (
            Workload("1 async worker", "async jobs, one worker process"),
            Workload("1 TypeScript worker with 64 slots", "TypeScript jobs, one worker process"),
            Workload("enqueue from 32 concurrent callers", "enqueues from 32 concurrent callers"),
            Workload("enqueue in batches", "enqueues in batches of 1,000"),
            Workload("enqueue one at a time, with await", "enqueues one at a time"),
            Workload("from enqueue to start", "latency from enqueue to start", " ms"),
        ),
    ),
    "Workflow engines": (
        ("DBOS", "Restate"),
        (
            Workload("ten steps, one at a time", "workflows of ten steps, one at a time"),
            Workload("ten steps, 50 at a time", "workflows of ten steps, 50 at a time"),
            Workload("ten steps with a model of 10 KB, 50 at a time", "the same, with a model of 10 KB"),
            Workload("an update", "latency of an update", " ms"),
            Workload("a fan-out of 1,000", "a fan-out to 1,000 children", " ms"),
        ),
    ),
    "Celery on raftq": (
        ("Redis",),
        (
            Workload("Celery, 2 worker processes", "tasks, two worker processes"),
            Workload("Celery, delay()", "`delay()`"),
            Workload("Celery, delay().get()", "`delay().get()`"),
            Workload("Celery, group().get()", "`group().get()`, tasks in groups of 20"),
        ),
    ),
}  # fmt: skip
README_ROWS: Final = (
    ("NATS", THREE_NODES._replace(label="tasks of 64 bytes; three nodes over HTTP, 33 connections")),
    ("NATS", FIVE_NODES._replace(label="the same on five nodes, which share the two cores; 35 connections")),
    ("RabbitMQ", PREFETCH._replace(label="tasks of 64 bytes; three nodes over the text protocol, prefetch 32")),
    ("PgQueuer", POSTGRES._replace(label="tasks on PostgreSQL; 32 producers; raftq has one node and a minimal client")),
    ("Celery", DEFAULTS._replace(label="jobs of 1 KB, results kept, defaults: raftq has 1 slot, Celery 2 processes")),
)  # fmt: skip
# For each ratio that has been on both sides of 1, the lowest and the highest of all runs, by system and quantity.
RANGES: Final = {
    ("NATS", THREE_NODES.quantity): (0.73, 1.07),
    ("NATS", FIVE_NODES.quantity): (0.82, 1.01),
    ("Celery", DEFAULTS.quantity): (0.87, 1.13),
    ("blitzq", "1 async worker"): (0.90, 1.14),
    ("blitzq", "enqueue from 32 concurrent callers"): (0.72, 1.21),
    ("ardiq", "from enqueue to start"): (0.99, 1.04),
    ("DBOS", "ten steps with a model of 10 KB, 50 at a time"): (0.96, 1.14),
    ("Restate", "ten steps, one at a time"): (0.85, 1.21),
    ("Redis", "Celery, 2 worker processes"): (0.89, 1.44),
}
CHART_STYLE: Final = """\
svg { --paper: #ffffff; --ink: #1f2328; --grid: #d8dee4; }
@media (prefers-color-scheme: dark) { svg { --paper: #161b22; --ink: #f0f6fc; --grid: #3d444d; } }
text { font: 12px system-ui, -apple-system, "Segoe UI", Helvetica, Arial, sans-serif; fill: var(--ink); }
rect { fill: var(--paper); }
.name { font-size: 14px; font-weight: 600; }
.grid { stroke: var(--grid); }
.parity { stroke: var(--ink); }
.bar { stroke: #2f81f7; stroke-width: 12; }"""
WIDTH, PLOT_LEFT, PLOT_RIGHT, LINE = 760, 385, 730, 22  # pixels


class Row(NamedTuple):
    """One workload of another system, such as ``"Celery 5.7"``, and of raftq."""

    system: str
    workload: Workload
    theirs: float
    ours: float

    def ratio(self) -> float:
        """Return raftq's speed divided by the other system's."""
        return self.ours / self.theirs if self.workload.unit == "/s" else self.theirs / self.ours

    def cells(self) -> list[str]:
        """Return the system, the workload, the system's figure, and raftq's figure with the ratio and any range."""
        theirs, ours = (_rounded(value) + self.workload.unit for value in (self.theirs, self.ours))
        ours += f", {_rounded(self.ratio())}×"  # noqa: RUF001
        if known := RANGES.get((self.system.split()[0], self.workload.quantity)):
            ratios = (*known, self.ratio())
            ours += f" ({_rounded(min(ratios))} to {_rounded(max(ratios))})"
        return [self.system, self.workload.label, theirs, ours]


def _rounded(value: float) -> str:
    """Format a value with two significant digits, without an exponent. More would be noise."""
    value = float(f"{value:.2g}")
    return f"{value:,.{max(0, 1 - math.floor(math.log10(value)))}f}"


def _row(medians: Mapping[str, float], system: str, workload: Workload) -> Row | None:
    """Find a system by its name without the version."""
    for name, theirs in medians.items():
        if name.startswith(f"{workload.quantity}: {system} "):
            ours = medians[f"{workload.quantity}: raftq"]
            return Row(name.rpartition(": ")[2], workload, theirs, ours)
    return None


def _rows(medians: Mapping[str, float], pairs: Sequence[tuple[str, Workload]]) -> list[Row]:
    rows = [row for pair in pairs if (row := _row(medians, *pair))]
    if missing := {system for system, _ in pairs} - {row.system.split()[0] for row in rows}:
        raise SystemExit(f"docs/benchmarks.json has no figures of {', '.join(sorted(missing))}")
    return rows


def _with_table(page: str, heading: str, rows: Sequence[Sequence[str]]) -> str:
    """Replace the rows of the first table after a heading."""
    pattern = rf"(^## {re.escape(heading)}\n(?:.*\n)*?\|-.*\n)(?:\|.*\n)*"
    table = "".join(f"| {' | '.join(cells)} |\n" for cells in rows)
    page, count = re.subn(pattern, lambda found: found[1] + table, page, flags=re.MULTILINE)
    if count != 1:
        raise SystemExit(f"there is no table after the heading {heading!r}")
    return page


def _with_line(page: str, label: str, text: str) -> str:
    """Replace the rest of the line that begins with a label in bold."""
    page, count = re.subn(rf"(?<=\n\*\*{label}:\*\* ).*", lambda _: f"{text}.", page)
    if count != 1:
        raise SystemExit(f"there is no line that begins with **{label}:**")
    return page


def _chart(sections: Mapping[str, Sequence[Row]]) -> Iterator[str]:
    """Yield the lines of an SVG with a bar for each ratio, on a logarithmic scale."""
    powers = [math.log2(row.ratio()) for rows in sections.values() for row in rows]
    low, high = min(-1, math.floor(min(powers))), math.ceil(max(powers))

    def x(power: float) -> int:
        return round(PLOT_LEFT + (PLOT_RIGHT - PLOT_LEFT) * (power - low) / (high - low))

    height = 64 + sum(LINE * (len(rows) + 1) + 8 for rows in sections.values())
    yield (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}"'
        f' width="{WIDTH}" height="{height}" role="img" aria-labelledby="title">'
    )
    yield '<title id="title">raftq\'s speed divided by that of other systems</title>'
    yield f'<style>\n{CHART_STYLE}\n</style>\n<rect width="{WIDTH}" height="{height}" rx="8"/>'
    yield f'<text x="{x(0) - 10}" y="28" text-anchor="end">← raftq is slower</text>'
    yield f'<text x="{x(0) + 10}" y="28">raftq is faster (logarithmic scale) →</text>'
    for power in range(low, high + 1):
        yield f'<path class="{"grid" if power else "parity"}" d="M{x(power)} 60V{height - 12}"/>'
        yield f'<text x="{x(power)}" y="52" text-anchor="middle">{2**power:g}×</text>'  # noqa: RUF001
    y = 44
    for heading, rows in sections.items():
        y += LINE + 8
        yield f'<text class="name" x="16" y="{y}">{heading}</text>'
        for row in rows:
            y += LINE
            label = row.workload.label.replace("`", "")
            yield f'<text x="16" y="{y}">{row.system}</text><text x="130" y="{y}">{label}</text>'
            yield f'<path class="bar" d="M{x(0)} {y - 4}H{x(math.log2(row.ratio()))}"/>'
    yield "</svg>\n"


def pages() -> dict[str, str]:
    """Return the new text of each file, by its path in the repository."""
    run = json.loads((ROOT / "docs/benchmarks.json").read_text("utf-8"))
    medians = run["medians"]
    sections = {
        heading: _rows(
            medians, [(system, workload) for system in systems for workload in workloads]
        )
        for heading, (systems, workloads) in SECTIONS.items()
    }
    manual = (ROOT / "docs/benchmarks.md").read_text("utf-8")
    manual = _with_line(manual, "Interpreter", run["python"])
    manual = _with_line(manual, "Machine", run["machine"])
    for heading, rows in sections.items():
        manual = _with_table(manual, heading, [row.cells() for row in rows])
    # Look up each pair separately, so that a missing figure raises an error instead of silently dropping its row.
    chosen = [row for pair in README_ROWS for row in _rows(medians, [pair])]
    worst = min((row for rows in sections.values() for row in rows), key=Row.ratio)
    label = f"raftq's worst result: {worst.workload.label}"
    chosen.append(worst._replace(workload=worst.workload._replace(label=label)))
    brief = [row.cells()[:2] + row.cells()[3:] for row in chosen]
    readme = _with_table((ROOT / "README.md").read_text("utf-8"), "Throughput and latency", brief)
    chart = "\n".join(_chart(sections))
    return {"README.md": readme, "docs/benchmarks.md": manual, "docs/images/benchmarks.svg": chart}


if __name__ == "__main__":
    for path, text in pages().items():
        (ROOT / path).write_text(text, "utf-8")

"""The HTML report of ``scripts/chaos`` and ``scripts/soak``: the checks, and charts with the faults marked.

The file includes Plotly's JavaScript, so it opens offline.
"""

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from html import escape
from itertools import cycle, pairwise
from pathlib import Path
from statistics import median
from typing import Any, Final

from tests.chaos.report import Conclusion, say
from tests.chaos.timeline import DISK, MEMORY, Timeline

# The maximum number of points per line. A longer run is charted in wider intervals.
_MAX_POINTS: Final = 300
_FAULT_COLOR: Final = "#d1495b"
_COLORS: Final = ("#1f77b4", "#ff7f0e", "#2ca02c", "#9467bd", "#8c564b", "#e377c2", "#17becf",
                  "#bcbd22", "#393b79", "#7f7f7f", "#d62728", "#637939")  # fmt: skip
_STYLE: Final = """
body { font: 15px/1.5 system-ui, sans-serif; color: #1c2330; max-width: 76rem; margin: 2rem auto; padding: 0 1rem }
h2 { font-size: 1.1rem; margin: 1.6rem 0 .2rem }
th, td { text-align: left; padding: .15rem 1.5rem .15rem 0; border-bottom: 1px solid #e3e6ea }
table { border-collapse: collapse }
pre { background: #f5f6f8; padding: 1rem; overflow-x: auto }
.verdict { font-size: 1.2rem; font-weight: 600; color: #8a6100 }
.ok, .PASSED { color: #17692f }
.VIOLATED, .FAILED { color: #b3202c; font-weight: 600 }
"""
# Zooming into one chart shows the same period in the others.
_ZOOM_TOGETHER: Final = """
const charts = [...document.querySelectorAll('.plotly-graph-div')];
for (const chart of charts) chart.on('plotly_relayout', () => {
  const range = [...chart.layout.xaxis.range];
  for (const other of charts)
    if (String(other.layout.xaxis.range) !== String(range)) Plotly.relayout(other, {'xaxis.range': [...range]});
});
"""

Lines = dict[str, dict[int, float]]
"""The data of a chart: line name -> index of a time interval -> value."""


class Charts:
    """The figures of one timeline, as Plotly's JSON. Their x axis is in minutes since the start."""

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        times = [second for second, _ in timeline.acknowledged]
        times += [int(sample.at_s) for sample in timeline.samples]
        self._start_s = min(times, default=0)
        self._length_s = max(times, default=0) - self._start_s + 1
        self._step_s = math.ceil(self._length_s / _MAX_POINTS)
        # Lines with the same name have the same color in all charts.
        self._colors: dict[str, str] = defaultdict(cycle(_COLORS).__next__)

    def figures(self) -> Iterator[tuple[str, dict[str, Any]]]:
        """Yield each chart with its title."""
        if self._timeline.spans:
            yield "Faults", self._faults()
        yield "Throughput (acknowledged requests per second)", self._figure(self._throughput())
        yield "Latency (ms, including retries)", self._figure(self._latency(), is_log=True)
        resources: dict[str, Lines] = {MEMORY: {}, DISK: {}}
        for at_s, process, resource, value in self._timeline.samples:
            line = resources.setdefault(resource, {}).setdefault(process, {})
            line[self._interval(at_s)] = value
        for resource, lines in resources.items():
            yield resource[0].upper() + resource[1:], self._figure(lines)

    def _interval(self, at_s: float) -> int:
        return int(at_s - self._start_s) // self._step_s

    def _minutes(self, at_ns: int) -> float:
        return round((at_ns / 1e9 - self._start_s) / 60, 4)

    def _throughput(self) -> Lines:
        intervals = range(math.ceil(self._length_s / self._step_s))
        lines: Lines = defaultdict(lambda: dict.fromkeys(intervals, 0.0))
        for (second, kind), count in self._timeline.acknowledged.items():
            for name in ("total", kind):
                lines[name][self._interval(second)] += count / self._step_s
        return lines

    def _latency(self) -> Lines:
        found: dict[int, list[float]] = defaultdict(list)
        for second, latencies_s in self._timeline.latencies_s.items():
            found[self._interval(second)] += latencies_s
        lines: Lines = defaultdict(dict)
        for interval, durations_s in found.items():
            durations_s.sort()
            for name, share in (("median", 0.5), ("p90", 0.9), ("maximum", 1.0)):
                lines[name][interval] = 1e3 * durations_s[math.ceil(share * len(durations_s)) - 1]
        return lines

    def _figure(self, lines: Lines, *, is_log: bool = False) -> dict[str, Any]:
        data = [self._line(name, values) for name, values in lines.items()]
        bands = [
            {"type": "rect", "yref": "paper", "y0": 0, "y1": 1, "layer": "below",
             "x0": self._minutes(span.from_ns), "x1": self._minutes(span.until_ns),
             "fillcolor": _FAULT_COLOR, "opacity": 0.1, "line": {"width": 0}}
            for span in self._timeline.spans
        ]  # fmt: skip
        y_axis = {"type": "log", "dtick": 1} if is_log else {"rangemode": "tozero"}
        layout = {"shapes": bands, "showlegend": True, "hovermode": "x unified", "yaxis": y_axis}
        return {"data": data, "layout": self._layout(280) | layout}

    def _line(self, name: str, values: dict[int, float]) -> dict[str, Any]:
        """Return one line of a chart. The line has gaps where values are missing, such as while a node is down."""
        intervals = sorted(values)
        usual = median([later - earlier for earlier, later in pairwise(intervals)] or [1])
        points: list[tuple[float | None, float | None]] = []
        for earlier, interval in pairwise([intervals[0], *intervals]):
            if interval - earlier > 2 * usual:
                points.append((None, None))
            points.append((round(interval * self._step_s / 60, 4), round(values[interval], 2)))
        x, y = map(list, zip(*points, strict=True))
        line = {"width": 1.3, "color": self._colors[name]}
        return {"type": "scatter", "mode": "lines", "name": name, "line": line, "x": x, "y": y}

    def _faults(self) -> dict[str, Any]:
        spans = sorted(self._timeline.spans, key=lambda span: span.fault, reverse=True)
        bars = {
            "type": "bar", "orientation": "h", "y": [span.fault for span in spans],
            "base": [self._minutes(span.from_ns) for span in spans],
            "x": [(span.until_ns - span.from_ns) / 60e9 for span in spans],
            "customdata": [(span.until_ns - span.from_ns) / 1e9 for span in spans],
            "hovertemplate": "%{y}: %{customdata:.1f} s<extra></extra>",
            "marker": {"color": _FAULT_COLOR, "line": {"color": _FAULT_COLOR, "width": 1}},
        }  # fmt: skip
        height = 60 + 20 * len({span.fault for span in spans})
        layout = {"barmode": "overlay", "yaxis": {"dtick": 1, "showgrid": True}}
        return {"data": [bars], "layout": self._layout(height) | layout}

    def _layout(self, height: int) -> dict[str, Any]:
        # Use fixed margins, so that the time axes of all charts line up.
        margin = {"l": 120, "r": 190, "t": 10, "b": 40, "autoexpand": False}
        x_axis = {"range": [0, self._length_s / 60], "ticksuffix": " min", "hoverformat": ".2f"}
        return {"height": height, "margin": margin, "xaxis": x_axis}


def publish(
    path: str, title: str, conclusion: Conclusion, statistics: Sequence[str], timeline: Timeline
) -> int:
    """Write the report unless ``path`` is empty, print the conclusion, and return the exit code."""
    if path:
        try:
            _write(Path(path), title, conclusion, statistics, timeline)
            say(f"\nreport with charts: {Path(path).resolve()}")
        except OSError as error:  # the verdict must be printed even without a report
            say(f"\nthe report could not be written: {error}")
    say("\n".join(conclusion.lines()))
    return conclusion.verdict.value


def _write(
    path: Path, title: str, conclusion: Conclusion, statistics: Sequence[str], timeline: Timeline
) -> None:
    from plotly.io import to_html

    rows = "".join(
        f'<tr><td class="{status}">{status}<td>{escape(text)}<td>{escape(evidence)}'
        for status, text, evidence in conclusion.checks
    )
    parts = [
        f'<!doctype html><html lang="en"><meta charset="utf-8"><title>{escape(title)}</title>',
        f"<style>{_STYLE}</style><h1>{escape(title)}</h1>",
        f'<p class="verdict {conclusion.verdict.name}">{escape(conclusion.summary)}',
        _preformatted(conclusion.findings),
        f"<table><tr><th>Result<th>Check<th>Evidence{rows}</table>",
        "<p>Red bands mark the faults. Drag across a chart to zoom, and double-click to zoom out.",
    ]
    config = {"displayModeBar": False, "doubleClick": "reset"}
    for number, (heading, figure) in enumerate(Charts(timeline).figures()):
        chart = to_html(
            figure, config, full_html=False, include_plotlyjs=number == 0, validate=False
        )
        parts.append(f"<h2>{escape(heading)}</h2>{chart}")
    parts.append(f"<h2>Statistics</h2>{_preformatted(statistics)}<script>{_ZOOM_TOGETHER}</script>")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join(parts), encoding="utf-8")


def _preformatted(lines: Sequence[str]) -> str:
    text = escape("\n".join(lines).strip())
    return f"<pre>{text}</pre>" if text else ""

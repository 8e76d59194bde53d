"""Print rows on stdout in the chosen format: a table, JSON, JSON lines, CSV or ids.

stdout contains only data. The line below a table goes to stderr.
"""

import csv
import io
import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from shutil import get_terminal_size
from typing import TYPE_CHECKING, Any, Final

import click

from raftq.cli.printing.columns import Column, TableLayout
from raftq.cli.printing.documents import Document
from raftq.cli.printing.terminal import echo
from raftq.cli.printing.value_output import cell_text, json_text
from raftq.cli.targets import match_version
from raftq.safe_text.printable import printable

if TYPE_CHECKING:
    from rich.console import Console

_UNLIMITED_WIDTH: Final = 10_000  # in effect unlimited: tables in pipes and files are not truncated
_GAP: Final = 2  # spaces between columns
# Text that a spreadsheet would run as a formula, or that begins with the apostrophe which prevents that.
_NEEDS_APOSTROPHE: Final = re.compile(r"\s*[-=+@]|'")


class Printer:
    """Prints rows of any kind.

    Args:
        fmt: table, wide, json, jsonl, csv or id.
        columns: the fields to print, in order; empty: the default ones of the format.
        quiet: print no counts or other notes on stderr.
    """

    def __init__(self, fmt: str, columns: Sequence[str] = (), *, quiet: bool = False) -> None:
        self.fmt = fmt
        self.columns = columns
        self._quiet = quiet

    @property
    def is_table(self) -> bool:
        """Whether the output is a table. Only tables show ages, for which the caller must fetch the log time."""
        return self.fmt in {"table", "wide"}

    def rows(
        self,
        layout: TableLayout,
        rows: Sequence[Any],
        *,
        now_ms: int = 0,
        footer: bool = True,
        total: int = 0,
        limit: int = 0,
    ) -> None:
        """Write rows.

        Args:
            layout: the columns, and how a row becomes JSON.
            rows: objects of the client library.
            now_ms: the log time, for ages in tables.
            footer: whether to say how many there are.
            total: the number of all rows, if ``rows`` is truncated; otherwise 0. Truncation is reported on stderr in
                every format, unless ``quiet`` is set.
            limit: instead of ``total``, the limit of the request. Rows that reach it are reported in the same way.
        """
        self._check_columns(layout)
        _WRITERS[self.fmt](self, layout, rows, now_ms)
        if self._quiet:
            return
        if total > len(rows):
            echo(f"{len(rows)} of {total} {layout.noun}s; --limit N shows more", err=True)
        elif 0 < limit <= len(rows):
            echo(f"the limit of {limit} is reached; there may be more {layout.noun}s", err=True)
        elif footer and self.is_table:
            plural = "" if len(rows) == 1 else "s"
            echo(f"{len(rows)} {layout.noun}{plural}", err=True)

    def report_omitted(self, headers: Sequence[str]) -> None:
        """Report on stderr which columns were dropped because the terminal is too narrow."""
        if headers and not self._quiet:
            echo(f"no room for {', '.join(headers)}: -o wide shows all columns", err=True)

    def document(self, document: Document) -> None:
        """Print one JSON document: on one line for ``jsonl``, otherwise indented."""
        indent = 0 if self.fmt == "jsonl" else 2
        echo(*json_text(document, indent).split("\n"))

    def _check_columns(self, layout: TableLayout) -> None:
        known = [column.name for column in layout.columns]
        for name in self.columns:
            if name not in known:
                raise click.UsageError(
                    f"A {layout.noun} has no column {name}; it has {', '.join(known)}."
                )

    def visible_columns(
        self, layout: TableLayout, rows: Sequence[Any], now_ms: int
    ) -> list[Column]:
        """Return the columns to show in a table."""
        by_name = {column.name: column for column in layout.columns}
        if self.columns:
            return [by_name[name] for name in self.columns]
        if self.fmt == "wide":
            return list(layout.columns)
        default_columns = [column for column in layout.columns if not column.wide]
        return [
            column
            for column in default_columns
            if not column.only_if_any or any(column.show(row, now_ms) for row in rows)
        ]

    def documents(self, layout: TableLayout, rows: Sequence[Any]) -> list[Document]:
        """Return the rows as JSON documents, limited to the fields in ``--columns``."""
        documents = [layout.document(row) for row in rows]
        if not self.columns:
            return documents
        # A document has bytes under another name: value_b64 instead of value.
        wanted = [name for column in self.columns for name in (column, f"{column}_b64")]
        return [
            {name: document[name] for name in wanted if name in document} for document in documents
        ]


def _write_table(printer: Printer, layout: TableLayout, rows: Sequence[Any], now_ms: int) -> None:
    texts = cell_texts(printer.visible_columns(layout, rows, now_ms), rows, now_ms)
    max_width = _available_width()
    has_default_columns = printer.fmt == "table" and not printer.columns
    omitted = drop_spare_columns(texts, max_width) if has_default_columns else []
    header, *lines = table_lines(texts, max_width)  # if they are too wide, the terminal wraps them
    open_console(_UNLIMITED_WIDTH).out(header, style="bold", highlight=False)
    echo(*lines)
    printer.report_omitted(omitted)


def cell_texts(columns: list[Column], rows: Sequence[Any], now_ms: int) -> dict[Column, list[str]]:
    """Return the cells of each column. They are escaped here, because that changes their width."""
    return {column: [printable(column.show(row, now_ms)) for row in rows] for column in columns}


def _fitted(text: str, width: int, *, right: bool) -> str:
    """Pad or truncate a text to ``width`` cells of the terminal."""
    from rich.cells import cell_len, set_cell_size

    if (spare := width - cell_len(text)) < 0:
        return set_cell_size(text, width - 1) + "…"
    return " " * spare + text if right else text + " " * spare


def open_console(width: int | None = None) -> "Console":
    """Return a rich console for stdout. It raises ``BrokenPipeError`` like other output, for ``main`` to handle."""
    from rich.console import Console

    class TableConsole(Console):
        def on_broken_pipe(self) -> None:
            raise BrokenPipeError

    # Without a height, rich ignores the width on dumb terminals (TERM=dumb, as in editors) and uses 80 columns.
    return TableConsole(file=sys.stdout, width=width, height=1 if width else None)


def discard_output() -> None:
    """Redirect stdout to /dev/null. Call this after its reader has gone."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _available_width() -> int:
    return get_terminal_size().columns if sys.stdout.isatty() else _UNLIMITED_WIDTH


def drop_spare_columns(texts: dict[Column, list[str]], max_width: int) -> list[str]:
    """Remove columns marked ``spare``, rightmost first, until ``texts`` fits ``max_width``. Return their headers."""
    min_widths = {}
    for column, cells in texts.items():
        narrowest, _ = _width_range(column, cells)
        min_widths[column] = _GAP + narrowest
    omitted = []
    for column in [column for column in reversed(texts) if column.spare]:
        if sum(min_widths.values()) - _GAP > max_width:
            del texts[column], min_widths[column]
            omitted.append(column.header)
    return omitted


def table_lines(texts: Mapping[Column, Sequence[str]], max_width: int) -> list[str]:
    """Return the header and a line for each row. A table of rich would take a millisecond for each."""
    columns = [
        [_fitted(cell, width, right=column.right) for cell in (column.header, *texts[column])]
        for column, width in _widths(texts, max_width).items()
    ]
    return list(map((" " * _GAP).join, zip(*columns, strict=True)))


def _widths(texts: Mapping[Column, Sequence[str]], max_width: int) -> dict[Column, int]:
    """Return the width of each column. To fit ``max_width``, columns are truncated, leftmost first."""
    ranges = {column: _width_range(column, cells) for column, cells in texts.items()}
    excess = sum(_GAP + widest for _, widest in ranges.values()) - _GAP - max_width
    widths = {}
    for column, (narrowest, widest) in ranges.items():
        cut = max(0, min(excess, widest - narrowest))
        excess -= cut
        widths[column] = widest - cut
    return widths


def _width_range(column: Column, texts: Sequence[str]) -> tuple[int, int]:
    """Return the minimum width of a column, and the width that it needs to show all its texts in full."""
    from rich.cells import cell_len

    widest = max(map(cell_len, (column.header, *texts)))
    truncated = min(widest, column.min_chars) if column.min_chars else widest
    return max(truncated, len(column.header)), widest


def _write_json(printer: Printer, layout: TableLayout, rows: Sequence[Any], _now_ms: int) -> None:
    echo(*json_text(printer.documents(layout, rows), 2).split("\n"))


def _write_jsonl(printer: Printer, layout: TableLayout, rows: Sequence[Any], _now_ms: int) -> None:
    echo(*map(json_text, printer.documents(layout, rows)))


def _write_csv(printer: Printer, layout: TableLayout, rows: Sequence[Any], _now_ms: int) -> None:
    names = list(printer.columns) or [column.name for column in layout.columns]
    print(_csv_line(names))
    for document in printer.documents(layout, rows):
        print(_csv_line([document.get(name, document.get(f"{name}_b64")) for name in names]))


def _csv_line(values: Sequence[Any]) -> str:
    cells = [
        f"'{text}" if is_string and _NEEDS_APOSTROPHE.match(text) else text
        for text, is_string in map(cell_text, values)
    ]
    line = io.StringIO()
    # Some versions of Python quote a cell with a CR only if the line ends with one too, as it does by default.
    csv.writer(line).writerow(map(_for_stdout, cells))
    return line.getvalue().removesuffix("\r\n")


def _write_ids(_printer: Printer, layout: TableLayout, rows: Sequence[Any], _now_ms: int) -> None:
    for row in rows:
        name = getattr(row, layout.key)
        # Without its version, an id such as a@1 could be taken for another task.
        is_ambiguous = layout.noun in ("task", "job") and match_version(name)
        version = f"@{row.version}" if layout.is_fenced or is_ambiguous else ""
        print(_for_stdout(name).replace("\n", r"\n") + version, flush=True)


def _for_stdout(text: str) -> str:
    """Prepare a text for a format that has no escapes. So only a terminal gets them."""
    return printable(text) if sys.stdout.isatty() else text


_WRITERS: Final[dict[str, Callable[[Printer, TableLayout, Sequence[Any], int], None]]] = {
    "table": _write_table,
    "wide": _write_table,
    "json": _write_json,
    "jsonl": _write_jsonl,
    "csv": _write_csv,
    "id": _write_ids,
}

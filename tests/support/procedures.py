"""Read the tables of ``tests/support/procedures.md``."""

import re

from tests.support.processes.node import REPOSITORY


def expected_table(heading: str = "") -> dict[str, dict[str, str]]:
    """Return the cells of the first table after a heading, by procedure and store."""
    text = re.sub(
        r"\[(.*?)\]\(.*?\)", r"\1", (REPOSITORY / "tests/support/procedures.md").read_text()
    )
    start = text.index("| procedure |", text.index(heading))
    lines = text[start:].partition("\n\n")[0].replace("`", "").splitlines()
    (_, *stores), _, *rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines]
    return {name: dict(zip(stores, cells, strict=True)) for name, *cells in rows}

"""The reference pages of the manual are those that the code gives."""

import pytest

import benchmark_pages
from reference_pages import DOCS, pages

PAGES = dict(pages())


@pytest.mark.parametrize(("path", "text"), list(PAGES.items()), ids=PAGES)
def test_reference_page_is_up_to_date(path: str, text: str) -> None:
    assert (DOCS / path).read_text("utf-8") == text, "run scripts/generate reference"


def test_speed_tables_and_chart_have_the_measured_figures() -> None:
    for path, text in benchmark_pages.pages().items():
        assert (DOCS.parent / path).read_text("utf-8") == text, "run scripts/generate benchmarks"

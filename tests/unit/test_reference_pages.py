"""The reference pages of the manual are those that the code gives."""

import pytest

from reference_pages import DOCS, pages

PAGES = dict(pages())


@pytest.mark.parametrize(("path", "text"), list(PAGES.items()), ids=PAGES)
def test_reference_page_is_up_to_date(path: str, text: str) -> None:
    assert (DOCS / path).read_text("utf-8") == text, "run scripts/generate reference"

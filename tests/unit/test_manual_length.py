"""The manual stays short enough to read. Save words by deleting copies, and not by compressing sentences."""

from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
MAX_README_WORDS: Final = 1_000
MAX_MANUAL_WORDS: Final = 73_000
GENERATED: Final = "<!-- Written by scripts/generate reference: do not edit. -->"


def word_count(text: str) -> int:
    """Count as ``wc -w`` does."""
    return len(text.split())


def test_readme_is_within_word_limit() -> None:
    assert word_count((ROOT / "README.md").read_text("utf-8")) <= MAX_README_WORDS


def test_written_pages_are_within_word_limit() -> None:
    pages = [page.read_text("utf-8") for page in (ROOT / "docs").rglob("*.md")]
    written = [text for text in pages if GENERATED not in text]
    assert 0 < len(written) < len(pages)
    assert sum(map(word_count, written)) <= MAX_MANUAL_WORDS

"""Text of strangers cannot add a line to a log or change a terminal."""

import pytest

from raftq.safe_text.printable import printable, shortened, truncated, without_nul


@pytest.mark.parametrize(
    ("text", "keep", "shown"),
    [
        ("größe 5", "", "größe 5"),
        ("all is well\nnot", "", r"all is well\nnot"),
        ("\x1b[31m\x9b\u202e", "", r"\u001b[31m\u009b\u202e"),
        ("a\n\tb", "\n", "a\n\\tb"),
    ],
)
def test_printable_escapes_like_json(text: str, keep: str, shown: str) -> None:
    assert printable(text, keep) == shown


def test_truncated_keeps_whole_characters_within_its_bytes():
    assert [truncated("aé", size) for size in (1, 2, 3)] == ["a", "a", "aé"]
    assert (truncated("aé".encode(), 2), truncated("a\ud800", 9)) == ("a", "a?")


def test_shortened_counts_its_ellipsis():
    assert [shortened("abc", size) for size in (2, 3)] == ["a…", "abc"]


def test_without_nul_keeps_the_length() -> None:
    assert without_nul("a\0b") == "a b"

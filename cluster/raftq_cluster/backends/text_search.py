"""Decide whether a task or a record of the history has a text. Pure.

Text is searched in the raw stored JSON, because decoding a million values would take ten times as long. JSON can encode
the same text in several ways, so the search tries the encodings that common libraries produce.
"""

import json
import re
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Final, NamedTuple, TypeAlias

# Large values are searched in chunks of this size, so that the searching thread can release the GIL in between.
_CHUNK_BYTES: Final = 1 << 20
_OVERLAP_BYTES: Final = 64 << 10  # more than any spelling has
# Digits, and the letters of most scripts. Unlike ``\w``, this does not depend on the version of Python, so all nodes
# delete the same records.
_LETTER: Final = r"[0-9A-Za-z\u00c0-\u00d6\u00d8-\u00f6\u00f8-\u1fff\u3040-\ud7ff\uf900-\ufdff\U00020000-\U0003ffff]"
_JOINER: Final = (
    "[._+-]"  # between letters, it continues a word, as in an address, a UUID or a client's name
)
_ESCAPE: Final = re.compile(r"\\(u[0-9a-f]{4}|[bfnrt\\])")

Respelling: TypeAlias = Callable[[str], str]
"""Turns the search text into a form that stored JSON may have."""


def in_json(text: str) -> str:
    """Return a text as it is written in a JSON string."""
    return json.dumps(text, ensure_ascii=False)[1:-1]


_LAYOUTS: Final[tuple[Respelling, ...]] = (
    in_json,
    # Task lists show arguments as ``a=1, b=2``, so convert such text to the JSON object syntax in which it is stored.
    lambda text: re.sub(r"(\w)=", r'\1":', re.sub(r", (?=\w+=)", ',"', text)),
    # JSON is printed with spaces but stored without them, so remove the spaces after ":" and ",".
    lambda text: text.replace('": ', '":').replace(", ", ","),
)
_OPTIONAL_ESCAPES: Final[tuple[Respelling, ...]] = (
    # Escape non-ASCII characters, to match JSON that Python has written.
    lambda text: "".join([char if char.isascii() else json.dumps(char)[1:-1] for char in text]),
    # Escape slashes, to match JSON that PHP has written.
    lambda text: text.replace("/", "\\/"),
    # Escape "<", ">" and "&", to match JSON that Go has written.
    lambda text: text.translate({ord(char): f"\\u{ord(char):04x}" for char in "<>&"}),
)


class TextSearch(NamedTuple):
    """A text to search for, ignoring the case of ASCII letters. :func:`text_search` creates it."""

    text: str
    layouts: tuple[str, ...]  # its forms in JSON that has no optional escapes
    spellings: tuple[bytes, ...]  # all its forms in JSON, in lower case
    whole_words: bool = False  # whether it must not begin or end within a word

    def matches(self, id_: str, plain: Iterable[str], encoded: bytes) -> bool:
        """Return whether the text is the whole id, or a part of one of the ``plain`` texts or of the JSON ``encoded``.

        A part of a random id would match by chance.
        """
        if self.text == id_ or (self._is_in(encoded) and self._has_words_in(encoded)):
            return True
        # No text contains NUL, so none matches across two contents. Bytes ignore the case of ASCII letters only.
        contents = "\0".join(filter(None, plain)).encode().lower()
        text = self.text.encode().lower()
        return text in contents and (
            not self.whole_words or has_words(contents.decode(), text.decode())
        )

    def _has_words_in(self, encoded: bytes) -> bool:
        """Return whether JSON that has the text also meets ``whole_words``."""
        if not self.whole_words:
            return True
        contents = _unescaped(encoded.lower())
        return any(has_words(contents, _unescaped(spelling)) for spelling in self.spellings)

    def _is_in(self, data: bytes) -> bool:
        # The chunks overlap, so that a match across a boundary is still found.
        if len(data) > 2 * _CHUNK_BYTES:
            starts = range(0, len(data), _CHUNK_BYTES)
            return any(self._is_in(data[at : at + _CHUNK_BYTES + _OVERLAP_BYTES]) for at in starts)
        data = data.lower()
        for spelling in self.spellings:
            if data.find(spelling) >= 0:
                return True
        return False


@lru_cache(maxsize=64)
def text_search(text: str, is_literal: bool = False) -> TextSearch:
    """Prepare a search. With ``is_literal``, JSON matches only where it has the text as a string has it."""
    layouts = {in_json(text)} if is_literal else _respelled({text}, _LAYOUTS)
    spellings = layouts if is_literal else _respelled(layouts, _OPTIONAL_ESCAPES)
    return TextSearch(
        text, tuple(sorted(layouts)), tuple({spelling.encode().lower() for spelling in spellings})
    )


def _respelled(texts: set[str], respellings: Iterable[Respelling]) -> set[str]:
    for respell in respellings:
        texts = texts | set(map(respell, texts))
    return texts


def has_words(contents: str, text: str) -> bool:
    """Return whether ``text`` occurs in ``contents`` at a place where it neither begins nor ends within a word."""
    return _words_pattern(text).search(contents) is not None


@lru_cache(maxsize=64)
def _words_pattern(text: str) -> re.Pattern[str]:
    # The text comes first, and the check of what precedes it second, so that the search takes linear time.
    pattern = re.escape(text)
    if re.match(_LETTER, text):
        pattern += f"(?<!{_LETTER}.{{{len(text)}}})(?<!{_LETTER}{_JOINER}.{{{len(text)}}})"
    if re.match(_LETTER, text[-1:]):
        pattern += f"(?!{_JOINER}?{_LETTER})"
    return re.compile(pattern, re.DOTALL)


def _unescaped(encoded: bytes) -> str:
    """Return JSON text without the escapes that contain letters, which would seem to be part of a word."""
    return _ESCAPE.sub(lambda escape: _character_of(escape[0]), encoded.decode(errors="replace"))


@lru_cache(maxsize=1_024)
def _character_of(escape: str) -> str:
    return str(json.loads(f'"{escape}"'))

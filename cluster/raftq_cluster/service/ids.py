"""Generate task ids: a random prefix that changes at each start of the node, a counter, and a random suffix.

The prefix has 60 random bits, so two nodes practically never share it. The suffix keeps a client that has seen some ids
from guessing others. With a guessed id, a client could discover another client's task, or make an insert fail by taking
the id first. Ids are generated in blocks, which is several times as fast as generating completely random ones.
"""

import os
import secrets
from collections.abc import Callable
from itertools import chain, count
from typing import Final

# Crockford's base 32 alphabet, which omits the letters i, l, o and u.
_ALPHABET: Final = "0123456789abcdefghjkmnpqrstvwxyz"
_PREFIX_CHARS: Final = 12
# The length of the random suffix that makes ids unguessable. An attacker can test 1,000 ids in 15 ms with a dry run. At
# that rate, trying 2**64 suffixes takes millions of years.
_SUFFIX_BYTES: Final = 8
_LOW_DIGITS: Final = [f"{number:02x}" for number in range(256)]


def id_source(prefix: str | None = None) -> Callable[[], str]:
    """Return a function that returns a new id at each call.

    Tests pass a ``prefix``. An id is then that prefix and a hexadecimal counter: the same in every run, and guessable.
    """
    if prefix is not None:
        return (f"{prefix}{number:x}" for number in count(1)).__next__
    random_prefix = "".join(secrets.choice(_ALPHABET) for _ in range(_PREFIX_CHARS))
    return chain.from_iterable(
        _block_of_ids(f"{random_prefix}{high:x}") for high in count(1)
    ).__next__


def _block_of_ids(head: str) -> list[str]:
    """Return 256 ids. Each consists of ``head``, a two-digit hexadecimal counter and a random suffix."""
    # Get the random bytes for all ids in one call. ``hex`` puts a space after every ``_SUFFIX_BYTES`` bytes, so
    # ``split`` yields one suffix per id.
    suffixes = os.urandom(len(_LOW_DIGITS) * _SUFFIX_BYTES).hex(" ", _SUFFIX_BYTES).split()
    return [f"{head}{low}{suffix}" for low, suffix in zip(_LOW_DIGITS, suffixes, strict=True)]

"""The size limits of values and requests that nodes and clients share. A node reports its own in ``ClusterReply``.

Settings, options and the tokens file all read their sizes with :func:`parse_size`.
"""

from typing import Final

DEFAULT_VALUE_BYTES: Final = 16 * 2**20  # the default of the setting ``max_value_bytes``
MAX_VALUE_BYTES: Final = 32 * 2**20  # its maximum
ANY_VALUE_BYTES: Final = 2**31  # as ``max_value_bytes`` of a read: no value is left out
# The CLI's lists, and all lists of workflows, show only the size and the beginning of a larger value.
LISTED_BYTES: Final = 256 * 2**10
# What a request can have besides the values of its tasks and docs. No node needs to be asked about a smaller one.
MAX_ENVELOPE_BYTES: Final = 4 * 2**20
# A larger request, reply or operation takes a path on which it does not hold up the small ones.
LARGE_BYTES: Final = 2**20
# A node treats a larger value only as bytes. Decoding this much takes milliseconds, whatever it contains.
MAX_DECODED_BYTES: Final = 64 * 2**10

_UNITS: Final = {"KiB": 2**10, "MiB": 2**20, "GiB": 2**30}


def parse_size(text: str) -> int:
    """Parse a number of bytes, such as "512" or "4MiB". Raises ``ValueError``."""
    factor = _UNITS.get(text[-3:], 1)
    size = int(text[:-3] if factor > 1 else text) * factor
    if not 0 <= size < 2**63:
        raise ValueError(f"{text} is out of range")
    return size


def body_limit(max_value_bytes: int) -> int:
    """Return the default of ``max_body_bytes``. A job's commit has its result, and as much again for its follow-ups."""
    return 2 * max_value_bytes + MAX_ENVELOPE_BYTES

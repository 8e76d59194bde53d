"""Task values that contain a unique tag and a checksum, so that checkers can identify them and detect corruption."""

from zlib import crc32


def value_of(tag: str, padding: str = "") -> str:
    """Return the value ``TAG|CRC|PADDING``. The tag must not contain ``|``."""
    return f"{tag}|{_crc(tag, padding)}|{padding}"


def tag_of(value: bytes) -> str:
    """Return a value's tag. Surrounding quotes are ignored, because the value may be encoded as a JSON string."""
    return value.strip(b'"').partition(b"|")[0].decode(errors="replace")


def is_intact(value: bytes) -> bool:
    """Return whether a value's checksum matches its tag and padding."""
    tag, _, rest = value.strip(b'"').decode(errors="replace").partition("|")
    crc, _, padding = rest.partition("|")
    return crc == _crc(tag, padding)


def _crc(tag: str, padding: str) -> str:
    return f"{crc32(f'{tag}|{padding}'.encode()):08x}"

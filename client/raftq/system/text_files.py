"""Read the text files that users give to a node or a client: secrets, TOML and PEM.

They are UTF-8, with or without a byte order mark. Any other file is refused, because a secret that is decoded in
another way is silently another secret.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

MAX_FILE_BYTES: Final = 4 * 2**20


class UnusableFileError(ValueError):
    """A file cannot be used. The message names the file and the cause, and quotes none of its content."""


def read_text(path: Path, max_bytes: int = MAX_FILE_BYTES) -> str:
    """Return a file's text without a byte order mark.

    Raises:
        UnusableFileError: the file cannot be read, is too large, or is not UTF-8 text.
    """
    try:
        with path.open("rb") as file:
            data = file.read(max_bytes + 1)
    except OSError as error:
        raise UnusableFileError(f"{path} cannot be read: {error.strerror}") from None
    if len(data) > max_bytes:
        raise UnusableFileError(f"{path} is larger than {max_bytes} bytes")
    if b"\0" not in data:  # valid in UTF-8, but not in text
        with suppress(UnicodeDecodeError):
            return data.decode("utf-8-sig")
    raise UnusableFileError(f"{path} is not UTF-8 text: it must not be UTF-16, Latin-1 or binary")

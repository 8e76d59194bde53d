"""Describe why a connection could not be made, in the operating system's words."""

import os

from raftq.platforms import IS_POSIX


def connect_error_text(error: OSError) -> str:
    """Return the operating system's message if there is one, because libraries add the address or their own details."""
    if isinstance(getattr(error, "reason", None), str):
        return str(error)  # a TLS error, whose errno is an OpenSSL code
    # Negative numbers are DNS errors. On Windows, a refused connection has the number of "Invalid argument".
    if IS_POSIX and error.errno is not None and error.errno > 0:
        return os.strerror(error.errno)
    return error.strerror or str(error)

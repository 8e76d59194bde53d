"""Format the call of a step as text. Later runs of the job find the stored step by this text.

So the format must not change: jobs that have begun would no longer find their steps. Keyword arguments keep the order
in which the code gives them. Dicts and sets are sorted, because their order can differ between runs of the same code.
An argument that contains a dict whose keys are not strings cannot be sorted, and is shown only as its class.
"""

from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from typing import Any, Final

import msgspec

from raftq.jobs.serialization.arguments import encode_custom

CALL_CHARS: Final = 100  # a longer call is truncated, and a digest of it is appended
_DIGEST_BYTES: Final = 6


def format_call(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
    """Format a call as text, such as ``charge(7, currency="EUR")``."""
    while isinstance(function, partial):
        args, kwargs = function.args + args, function.keywords | kwargs
        function = function.func
    arguments = [_as_text(value) for value in args]
    arguments += [f"{name}={_as_text(value)}" for name, value in kwargs.items()]
    name = getattr(function, "__name__", type(function).__name__)
    call = f"{name}({', '.join(arguments)})"
    if len(call) <= CALL_CHARS:
        return call
    digest = blake2b(call.encode(), digest_size=_DIGEST_BYTES).hexdigest()
    return f"{call[:CALL_CHARS]}… {digest}"


def _as_text(value: object) -> str:
    """Format an argument as JSON. A value that cannot be encoded, such as a connection, is shown as its class."""
    try:
        return _encode(value).decode()
    except (TypeError, ValueError):  # the encoder refuses some values without calling the hook
        return f"<{type(value).__name__}>"


def _encode_or_class_name(value: object) -> object:
    """The encoder's hook for unknown types, also those inside of a list or dict."""
    try:
        return encode_custom(value)
    except TypeError:
        return f"<{type(value).__name__}>"


_encode = msgspec.json.Encoder(enc_hook=_encode_or_class_name, order="deterministic").encode

"""Convert values to JSON types, and back by a type hint, which runs its validators. Pure.

:mod:`raftq.jobs.serialization.codec` adds the checks and the data that a typed value needs to arrive unchanged.
"""

import os
import re
from collections.abc import Callable
from pathlib import PurePath
from typing import Any, Final, TypeAlias

import msgspec

from raftq.jobs.serialization.pydantic_hints import adapter_of
from raftq.model.values import to_plain

MAX_REASONS: Final = 3  # of pydantic's, in one error
_SECRET_REPR: Final = re.compile(r"Secret\w*\(b?'\*")  # pydantic's SecretStr('**********')

EncodeHook: TypeAlias = Callable[[Any], Any]
"""An encoding hook for types that msgspec does not know. Raises TypeError if it does not know them either."""
DecodeHook: TypeAlias = Callable[[Any, Any], Any]
"""The matching decoding hook: takes a type and the output of :data:`EncodeHook`. Raises TypeError on a mismatch."""


def encode_custom(value: Any) -> Any:
    """Encode a path, a pydantic model or URL, or an instance of a subclass of a string or number type.

    Raises:
        TypeError: the value is none of these, or it has a secret that pydantic would mask.
    """
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if hasattr(value, "unicode_string"):
        return str(value)
    try:
        if not hasattr(value, "model_dump"):
            return to_plain(value)
    except TypeError as error:
        raise TypeError(f"{error}; use its id, a string or a dataclass instead") from None
    # These options make the output readable by model_validate.
    dumped = value.model_dump(mode="json", by_alias=True, round_trip=True)
    # A secret is masked with asterisks. An ordinary string may have asterisks too, so look for the repr of a secret.
    if "*****" in str(dumped) and _SECRET_REPR.search(str(value.model_dump())):
        raise TypeError(
            "pydantic masks secrets when it serializes them; pass what its get_secret_value() returns"
        )
    return dumped


def decode_custom(type_: Any, value: Any) -> Any:
    """Decode a value that :func:`encode_custom` has encoded."""
    if type_ is object:
        return value
    if hasattr(type_, "model_validate"):
        return type_.model_validate(value)
    if isinstance(type_, type) and issubclass(type_, PurePath) and isinstance(value, str):
        return type_(value)
    raise TypeError(f"a {type_} cannot be read from JSON")


def encode(value: object, name: str, hook: EncodeHook = encode_custom) -> Any:
    """Convert a value to JSON types: dataclasses, structs and pydantic models to dicts, paths and dates to strings.

    Raises:
        TypeError: the value cannot be encoded.
    """
    try:
        return msgspec.to_builtins(value, str_keys=True, enc_hook=hook)
    except (TypeError, ValueError) as error:
        raise TypeError(f"{name} cannot be written as JSON: {error}") from error


def decode(value: object, type_: Any, name: str, hook: DecodeHook = decode_custom) -> Any:
    """Convert the output of :func:`encode` to ``type_``.

    Raises:
        TypeError: the value does not match the type.
    """
    try:
        if (adapter := adapter_of(type_)) is not None:
            return adapter.validate_json(msgspec.json.encode(value))
        return msgspec.convert(value, type_, str_keys=True, dec_hook=hook)
    except NameError as error:
        raise TypeError(
            f"{name}: {error}; import the types of fields outside of `if TYPE_CHECKING:`"
        ) from error
    except (TypeError, ValueError) as error:
        raise TypeError(f"{name}: {_explain(error)}") from error


def _explain(error: BaseException) -> str:
    """Return why decoding has failed, in one line that names the field and the validator."""
    cause: Any = error if hasattr(error, "errors") else error.__cause__ or error
    if not hasattr(cause, "error_count"):
        return f"{error}{_raised_by(cause, '__post_init__', '__attrs_post_init__')}"
    reasons = [
        f"{'.'.join(map(str, [cause.title, *it['loc']]))}: {it['msg']}"
        + (_raised_by(it.get("ctx", {}).get("error")) or f" ({it['type']})")
        for it in cause.errors()[:MAX_REASONS]
    ]
    return "; ".join(reasons) + str(error).partition(str(cause))[2]  # msgspec appends its path


def _raised_by(error: object, *only: str) -> str:
    """Name the outermost function of an exception's traceback."""
    traceback = getattr(error, "__traceback__", None)
    if traceback is None or (only and traceback.tb_frame.f_code.co_name not in only):
        return ""
    return f" ({traceback.tb_frame.f_code.co_qualname})"


def check_hint(type_: Any, name: str) -> None:
    """Refuse a type hint that cannot be decoded, such as ``str | UUID``, where both types are JSON strings."""
    try:
        if adapter_of(type_) is None:
            msgspec.convert(None, type_)  # any value will do: msgspec checks the type first
    except (msgspec.ValidationError, NameError):  # usable, or its class is defined later
        return
    except TypeError as error:
        if not str(error).startswith("Type unions"):
            raise TypeError(f"{name}: {error}") from None
        _, _, union = str(error).partition(" - type ")  # "… - type `str | UUID` is not supported"
        raise TypeError(
            f"{name}: a worker cannot tell the types of {union.removesuffix(' is not supported')} apart when it reads JSON;"
            " write one of them as the type hint"
        ) from None

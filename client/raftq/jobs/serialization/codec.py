"""The one codec for typed values: arguments, results, signals and replies. Pure.

A value is stored as JSON, which any program can read and write, with its :class:`~raftq.wire.job_header.ValueMeta`
beside it. Packing includes a trial of the receiver's decoding, so the value arrives equal, with its classes, time zones
and set fields, or else the sender gets a ``TypeError``.

**Each value is validated once.** Validators and default factories are user code: they read the clock, make random ids,
and may change their own output again. A producer's value (:func:`pack`) is validated by the worker that first uses it.
A worker's own value (:func:`pack_validated`) is marked as ``validated``, and is only rebuilt from then on
(:mod:`raftq.jobs.serialization.rebuild`). If the trial shows that a rebuild would differ, the value gets no mark, and
each reader validates it.

A workflow decodes the same value in each replay, so it passes a :class:`Memo`, which its journal stores.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from raftq.jobs.serialization.json_types import (
    DecodeHook,
    EncodeHook,
    decode,
    decode_custom,
    encode,
    encode_custom,
)
from raftq.jobs.serialization.meta import meta_of, with_meta
from raftq.jobs.serialization.pydantic_hints import is_fully_typed, is_plain
from raftq.jobs.serialization.rebuild import Rebuilder
from raftq.jobs.serialization.round_trip import compare
from raftq.wire.job_header import ValueMeta

_MISFITS: Final = (TypeError, ValueError, NameError)


class InvalidValue(TypeError):  # noqa: N818 - as ``ValueError``
    """A value has the fields and types of its hint, but a validator has refused it. No other release is to blame."""


class Packed(NamedTuple):
    """A value as JSON types, and what those cannot express."""

    json: Any
    meta: ValueMeta


class Memo(Protocol):
    """Keeps what decoding a value has decided, by path: the outcome of its validation, and the defaults of new fields.

    An item is ``[json, meta]``, or True if validation has accepted the value as it is.
    """

    def get(self, path: str) -> Any: ...

    def put(self, path: str, item: Any) -> None: ...


def packed(json: object, meta: object) -> Packed:
    """Return a stored value. Raise TypeError if its ``meta``, which any program may have written, is malformed."""
    try:
        return Packed(json, msgspec.convert(meta, ValueMeta) if meta else {})
    except msgspec.ValidationError as error:
        raise TypeError(f"the meta of the value is invalid: {error}") from None


# --- sending ------------------------------------------------------------------------------------


def pack(
    value: object,
    hint: Any,
    name: str,
    encode_hook: EncodeHook = encode_custom,
    decode_hook: DecodeHook = decode_custom,
) -> Packed:
    """Encode a value that its receiver will validate. ``name`` is for errors.

    Raises:
        TypeError: it cannot be encoded, does not match the hint, or would arrive as something else.
    """
    stored = _encode(value, name, encode_hook)
    _validated_copy(value, stored, hint, name, decode_hook)
    return stored


def pack_validated(value: object, hint: Any, name: str) -> Packed:
    """Validate a value, and encode it so that no reader has to do that again. Raises as :func:`pack`.

    As in pydantic, an instance of a record counts as valid.
    """
    stored = _encode(value, name)
    if is_plain(hint):
        _validated_copy(value, stored, hint, name, decode_custom)
        return stored
    if _rebuilds(stored, value, hint, checks_constraints=True):
        return _marked(stored)
    converted = _validated_copy(value, stored, hint, name, decode_custom)
    with suppress(TypeError):  # such as a model with a secret, which was given as a dict
        if _rebuilds(canonical := _encode(converted, name), converted, hint):
            return _marked(canonical)
    return stored


def pack_replayed(
    value: object, hint: Any, name: str, encode_hook: EncodeHook, decode_hook: DecodeHook
) -> Packed:
    """Encode an argument in a workflow's body, where no validator may decide between an error and a result.

    So the JSON does not depend on validators, and their refusal is left to the worker that gets the argument.
    """
    stored = _encode(value, name, encode_hook)
    if not is_plain(hint) and _rebuilds(stored, value, hint, decode_hook, checks_constraints=True):
        return _marked(stored)
    with suppress(InvalidValue):
        _validated_copy(value, stored, hint, name, decode_hook)
    return stored


def _encode(value: object, name: str, hook: EncodeHook = encode_custom) -> Packed:
    json = encode(value, name, hook)
    return Packed(json, {} if _is_json(value, json) else meta_of(value))


def _is_json(value: object, json: object) -> bool:
    """Return whether a value consists of JSON types. This is a fast path around walking through it."""
    return json is value or (type(value) in {dict, list} and bool(json == value))


def _marked(stored: Packed) -> Packed:
    return Packed(stored.json, stored.meta | {"validated": True})


def _validated_copy(value: object, stored: Packed, hint: Any, name: str, hook: DecodeHook) -> Any:
    """Return what a receiver that validates would get. Raise TypeError if that lacks something."""
    if type(value) is hint and stored.json is value:  # such as a str for the hint str
        return value
    copy = _validate(stored, hint, name, hook)
    if not (_is_json(value, stored.json) and stored.json == copy):
        compare(value, copy, name, is_typed=is_fully_typed(hint))
    return copy


def _rebuilds(
    stored: Packed,
    value: object,
    hint: Any,
    hook: DecodeHook = decode_custom,
    *,
    checks_constraints: bool = False,
) -> bool:
    """Return whether a rebuild gives the very same value."""
    rebuilder = Rebuilder(hook, partial(_default, None), checks_constraints=checks_constraints)
    try:
        copy = with_meta(rebuilder.build(stored.json, hint, ""), stored.meta)
        return compare(value, copy, "")
    except _MISFITS:
        return False


# --- receiving ----------------------------------------------------------------------------------


def unpack(
    stored: Packed, hint: Any, name: str, hook: DecodeHook = decode_custom, memo: Memo | None = None
) -> Any:
    """Decode a value. Validate it only if nobody has, or if a new release has changed its hint beyond a rebuild.

    Raises:
        InvalidValue: a validator has refused it.
        TypeError: it does not match the hint.
    """
    if is_plain(hint):
        return _validate(stored, hint, name, hook)
    item = None if memo is None else memo.get(name)
    earlier = [] if item is None else [_marked(stored) if item is True else packed(*item)]
    rebuilder = Rebuilder(hook, partial(_default, memo))
    for version in (stored, *earlier):
        if version.meta.get("validated"):
            with suppress(*_MISFITS):
                return with_meta(rebuilder.build(version.json, hint, name), version.meta)
    if earlier and not earlier[0].meta.get("validated"):
        with suppress(TypeError):
            return _validate(earlier[0], hint, name, hook)
    value = _validate(stored, hint, name, hook)
    if memo is not None and (item := _item_for(value, hint, hook, stored)) is not None:
        memo.put(name, item)
    return value


def _item_for(value: object, hint: Any, hook: DecodeHook, stored: Packed | None = None) -> Any:
    """Return the item of a :class:`Memo` that gives this value again, or None if JSON cannot express it."""
    with suppress(TypeError):
        canonical = _encode(value, "")
        if _rebuilds(canonical, value, hint, hook):
            is_unchanged = stored is not None and _marked(stored) == _marked(canonical)
            return is_unchanged or _marked(canonical)
    # What cannot be written, such as a secret, may be in the sender's JSON.
    if stored is not None and _rebuilds(stored, value, hint, hook):
        return True
    with suppress(TypeError):
        return pack(value, hint, "")
    return None


def _default(memo: Memo | None, path: str, hint: Any, make: Callable[[], Any]) -> Any:
    """Return the default of a field that a stored value lacks: the same as at the first time, if there is a memo."""
    if memo is None:
        return make()
    if isinstance(item := memo.get(path), list):
        with suppress(TypeError):
            return unpack(packed(*item), hint, f"{path}=", memo=memo)
    value = make()
    if (item := _item_for(value, hint, decode_custom)) is not None:
        memo.put(path, item)
    return value


def _has_wrong_type(cause: BaseException | None) -> bool:
    """Return whether a validator has raised TypeError, by which it says that other code may accept the value."""
    return cause is not None and (isinstance(cause, TypeError) or _has_wrong_type(cause.__cause__))


def _validate(stored: Packed, hint: Any, name: str, hook: DecodeHook) -> Any:
    try:
        value = decode(stored.json, hint, name, hook)
    except TypeError as error:
        if not (is_plain(hint) or _has_wrong_type(error.__cause__)):
            with suppress(*_MISFITS):
                Rebuilder(hook, partial(_default, None)).build(stored.json, hint, name)
                error = InvalidValue(*error.args)
        raise error from None
    return with_meta(value, stored.meta) if stored.meta else value

"""Encode a function's arguments as a JSON object by name, and its result as JSON. Decode both by its type hints.

The arguments are plain JSON, such as ``{"to": "ada@example.org"}``, so any program can write and read them. The job's
header stores what that JSON cannot express, such as the name of a time zone. If another decorator wraps the function,
the header also records which arguments were passed by position, because the wrapper could depend on that.

The reader of a topic's message or a stub's job is another function, with its own defaults and hints. So these calls
also store the defaults of the omitted arguments, and mark each value that would differ without a hint.

Type hints are read when a function is decorated. If a hint names a type that the module defines further down, the hints
are read again when they are first used.
"""

import inspect
from collections.abc import (
    Callable,
    Collection,
    Container,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import suppress
from math import isfinite
from types import SimpleNamespace, UnionType
from typing import Annotated, Any, ClassVar, Final, Union, get_args, get_origin, get_type_hints

from raftq.jobs.migration_hints import hint_for_call
from raftq.jobs.serialization import codec
from raftq.jobs.serialization.alignment import encode_as_any, sort_sets
from raftq.jobs.serialization.codec import Memo, Packed
from raftq.jobs.serialization.decimals import Source, with_digits
from raftq.jobs.serialization.hints import LISTS, Hint, hint_of
from raftq.jobs.serialization.json_types import (
    DecodeHook,
    EncodeHook,
    check_hint,
    check_result_hint,
)
from raftq.model.values import JsonObject, cached_value, is_array
from raftq.wire.job_header import META, NO_HEADER, VALIDATED, JobHeader, ValueMeta
from raftq.worker.calls.signatures import annotations_of, signature_of

_RESULT: Final = "result"  # how error messages refer to a return value
# Values of these types are the same in Python and in JSON, so they need no conversion.
_SCALARS: Final = (str, int, float, bool)
_VAR_POSITIONAL: Final = inspect.Parameter.VAR_POSITIONAL
_VAR_KEYWORD: Final = inspect.Parameter.VAR_KEYWORD
_POSITIONAL_OR_KEYWORD: Final = inspect.Parameter.POSITIONAL_OR_KEYWORD
_POSITIONAL_ONLY: Final = inspect.Parameter.POSITIONAL_ONLY
_DECORATOR_ADVICE: Final = (
    "; if a decorator supplies or consumes the argument, write a plain job"
    " that calls the decorated function"
)


class Result:
    """Encodes and decodes the results of one function, by its return type hint. Workflow steps use this class."""

    # True if an external program implements the function. In that case, raftq has not encoded the results.
    is_external = False
    # True if a stub or another job may read the results, with a type hint of its own.
    _has_other_readers: ClassVar[bool] = False

    # Set by _read_hints.
    _result_type: Any
    # The names of the parameters whose type hints cannot be resolved. "return" stands for the return type hint.
    _unresolved: set[str]
    _hinted: Collection[str]  # likewise, the names that have a usable type hint

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function
        self._has_reread_hints = False
        self._read_hints()

    def _read_hints(self) -> dict[str, Any]:
        """Set the fields that depend on the type hints. Return the hints, so that a subclass can set more fields."""
        hints, self._unresolved = self._find_hints()
        self._result_type = _decodable_type(hints.get("return", Any))
        self._hinted = hints.keys()
        return hints

    def _find_hints(self) -> tuple[dict[str, Any], set[str]]:
        return _hints_of(self._function)

    def _resolve_late_hints(self) -> None:
        """Resolve the type hints once more, because the module may define a type after the function."""
        if self._unresolved and not self._has_reread_hints:
            self._has_reread_hints = True
            self._read_hints()

    @property
    def result_type(self) -> Any:
        self._resolve_late_hints()
        return self._result_type

    @cached_value
    def _result_hint(self) -> Hint:
        return hint_of(self.result_type)

    def check_result(self) -> None:
        """Raise TypeError if the function's return type hint is a type that raftq cannot decode."""
        check_result_hint(hint_of(self._result_type), _RESULT)

    def encode_result(self, result: object) -> Packed:
        """Validate a result, and return what to store.

        Raises:
            TypeError: the result cannot be encoded, or would not be decoded as the same value.
        """
        self._resolve_late_hints()
        try:
            stored = codec.pack_validated(result, self._result_type, _RESULT)
            if "return" not in self._hinted:
                codec.mark_if_hint_needed(result, stored)
            elif self._has_other_readers and (part := self._result_hint.misread_part):
                codec.mark_by_hint(stored, part)
        except TypeError as error:
            # This call raises its own error if the result is not JSON-serializable. Otherwise blame the type hint.
            encode_as_any(result, "the result")
            raise TypeError(f"the result does not match its type hint: {error}") from error
        except Exception as error:
            # Encoding runs the user's validators and properties, which can raise anything.
            raise TypeError(f"the result cannot be stored: {error!r}") from error
        return stored

    def decode_result(
        self, result: object, meta: object = None, memo: Memo | None = None, source: Source = ()
    ) -> Any:
        """Decode a stored result. Raise TypeError if it does not match the type hint, or needs one that is missing."""
        if self._result_hint.has_decimal:
            result = with_digits(result, self._result_hint, source)
        elif meta and "return" not in self._hinted:
            codec.check_readable_without_hint(codec.packed(None, meta), "the result")
        return self.validate_result(result, meta, memo)

    def validate_result(self, result: object, meta: object, memo: Memo | None = None) -> Any:
        """Like :meth:`decode_result`, but a missing hint is no error. Use it to check a result, not to read it."""
        unpack = codec.unpack_foreign if self.is_external else codec.unpack
        try:
            return unpack(codec.packed(result, meta), self._result_hint, _RESULT, memo=memo)
        except TypeError:
            raise
        except Exception as error:
            raise TypeError(f"{_RESULT}: a validator has raised {error!r}") from error


class Arguments(Result):
    """Encodes and decodes the arguments of one function. The base class handles its results.

    An argument can be a reference to another job. ``encode`` and ``decode`` take hooks that convert such references.

    Raises:
        TypeError: a parameter's type hint is a type that workers cannot decode.
        ValueError: the function is a built-in one without a signature.
    """

    _has_other_readers = True
    _types: dict[str, Any]  # the type to decode each parameter as; set by _read_hints
    _scalar_types: dict[str, type]  # the parameters with a scalar type hint, for the fast path

    def __init__(self, function: Callable[..., Any]) -> None:
        self.signature = signature_of(function)
        parameters = self.signature.parameters
        self._parameters = list(parameters.items())
        self._allowed_keys = set(parameters)
        is_plain = all(each.kind is _POSITIONAL_OR_KEYWORD for each in parameters.values())
        # The parameter names, for the fast path of ``bind``. That path cannot handle positional-only parameters,
        # keyword-only parameters, *args or **kwargs. If the function has any of those, this field is None.
        self._plain_names = set(parameters) if is_plain else None
        # For a workflow, ``function`` is a dummy without the ``flow`` parameter. ``__stands_for__`` is the real
        # function.
        called = getattr(function, "__stands_for__", function)
        is_wrapper = hasattr(called, "__wrapped__") or hasattr(called, "__signature__")
        self._is_decorated = is_wrapper or not inspect.isroutine(called)
        self._advice = _DECORATOR_ADVICE if is_wrapper else ""
        self._leading = [
            name for name, parameter in self._parameters if parameter.kind <= _POSITIONAL_OR_KEYWORD
        ]
        super().__init__(function)  # last, because it calls _read_hints

    def _read_hints(self) -> dict[str, Any]:
        hints = super()._read_hints()
        self._types = {
            name: _type_of(parameter, hints.get(name, Any)) for name, parameter in self._parameters
        }
        try:
            for name, type_ in self._types.items():
                check_hint(type_, name)
        except TypeError as error:
            raise TypeError(f"{error}{self._advice}") from error.__cause__
        except Exception as error:
            # Inspecting a type hint can run third-party code, such as that of a dependency-injection library. An
            # error from that code would puzzle the user, so add a note that raftq was reading the hints.
            error.add_note(f"raftq has read the type hints{self._advice}")
            raise
        plain = self._types.items() if self._plain_names else ()
        self._scalar_types = {name: type_ for name, type_ in plain if type_ in _SCALARS}
        return hints

    @property
    def types(self) -> Mapping[str, Any]:
        """The type of each parameter, by name. ``*args`` has a tuple type, and ``**kwargs`` has a dict type."""
        self._resolve_late_hints()
        return self._types

    @cached_value
    def _hints(self) -> dict[str, Hint]:
        return {name: hint_of(type_) for name, type_ in self.types.items()}

    @property
    def required(self) -> list[str]:
        """The names of the arguments that each call must have."""
        return [
            name
            for name, parameter in self._parameters
            if parameter.default is parameter.empty
            and parameter.kind not in {_VAR_POSITIONAL, _VAR_KEYWORD}
        ]

    def encode_scalars(
        self, args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> dict[str, Any] | None:
        """A fast path for :meth:`encode`. Return None unless each parameter gets a scalar of exactly its type."""
        document = JsonObject(zip(self._types, args))  # noqa: B905 - the keyword is slow
        if kwargs:
            document.update(kwargs)
        is_bound = len(document) == len(args) + len(kwargs)
        return document if is_bound and self._has_only_scalars(document) else None

    def positional_metas(self, args: tuple[Any, ...]) -> dict[str, ValueMeta]:
        """Return the metadata that records which arguments were passed by position.

        Only a decorator that wraps the function can tell ``f(1)`` from ``f(x=1)``. Without one, return {}.
        """
        names = self._leading[: len(args)] if self._is_decorated else ()
        return {name: {"positional": True} for name in names} if names else {}

    def _has_only_scalars(self, document: dict[str, Any]) -> bool:
        """Return whether ``document`` has a scalar of exactly the hinted type for each parameter.

        Such arguments need no conversion or validation. This is the fast path for most jobs (``scripts/bench jobs``).
        """
        scalar_types = self._scalar_types
        for name, value in document.items():
            cls = type(value)
            if cls is not scalar_types.get(name) or (cls is float and not isfinite(value)):
                return False
        return len(document) == len(self._types)

    def encode(
        self,
        args: tuple[Any, ...],
        kwargs: Mapping[str, Any],
        encode_hook: EncodeHook,
        decode_hook: DecodeHook,
        *,
        is_replayed: bool = False,
    ) -> tuple[dict[str, Any], dict[str, Any]]:
        """Encode a call as JSON types. Return the arguments by name, and the job header fields with their metadata.

        Pass ``is_replayed=True`` for a call from a workflow's body, which must behave the same in every replay. An
        argument that a validator refuses is then encoded anyway.

        Raises:
            TypeError: the arguments do not match the signature, or an argument cannot be encoded, or it would be
                different after decoding.
        """
        self._resolve_late_hints()
        try:
            bound = self.bind(args, kwargs)
        except TypeError as error:
            raise TypeError(f"{error}{self._advice_for_mismatch(kwargs)}") from None
        pack = codec.pack_replayed if is_replayed else codec.pack
        document = JsonObject()
        metas = self.positional_metas(args)
        validated = list[str]()
        for name, value in bound.items():
            stored = pack(value, self._types[name], name, encode_hook, decode_hook)
            if self.is_external:
                codec.mark_unless_json(value, stored, self._hints[name])
            elif name not in self._hinted:
                codec.mark_if_hint_needed(value, stored)
            document[name], meta = stored
            if name in self._unresolved:
                _check_needs_no_hint(name, value, document[name])
            if meta.pop("validated", False):
                validated.append(name)
            if meta:
                metas[name] = metas.get(name, {}) | meta
        if self.is_external:
            defaults, added = self.additions(document, self._allowed_keys - bound.keys())
            document.update(defaults)
            metas |= added
        header = {name: value for name, value in ((META, metas), (VALIDATED, validated)) if value}
        return document, header

    def additions(
        self, document: Mapping[str, Any], names: Container[str]
    ) -> tuple[dict[str, Any], dict[str, ValueMeta]]:
        """Return what a function with another signature needs to read the arguments ``names`` of an encoded call.

        These are the defaults that ``document`` omits, as JSON types, and further metadata.
        """
        defaults: dict[str, Any] = {}
        metas: dict[str, ValueMeta] = {}
        for name, parameter in self._parameters:
            hint, default = self._hints[name], parameter.default
            if name not in names:
                continue
            if name in document:
                metas[name] = codec.meta_for_hint(document[name], hint)
            elif default is not parameter.empty and (stored := codec.pack_default(default, hint)):
                codec.mark_unless_json(default, stored, hint)
                sort_sets(default, stored.json, key=repr)  # all workers declare the same schedule
                defaults[name], metas[name] = stored
            elif default is None or type(default) in (str, int, bool):
                # As in ``note: str = None``. Among the arguments, a reader with the same signature would refuse it.
                metas[name] = {"default": default}
        return defaults, {name: meta for name, meta in metas.items() if meta}

    def _advice_for_mismatch(self, kwargs: Mapping[str, Any]) -> str:
        """Return the likely reason why a call does not match the signature, to append to the error; or ""."""
        advice = [hint_for_call(name) for name in kwargs.keys() - self._types.keys()]
        if next(iter(self._types), "") == "self":
            advice.append("; a method cannot be a job, because workers have no object for it")
        # Sort the advice, because it comes from a set and the message should always be the same.
        return next(filter(None, sorted(advice)), self._advice)

    def bind(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the arguments of a call by name. Raise TypeError if they do not match the signature."""
        bound = {**dict(zip(self._types, args, strict=False)), **kwargs}
        # Fast path: each parameter has exactly one argument. ``Signature.bind`` takes five times as long.
        if len(bound) == len(args) + len(kwargs) and bound.keys() == self._plain_names:
            return bound
        try:
            return self.signature.bind(*args, **kwargs).arguments
        except TypeError as error:
            raise TypeError(f"{error}; expected one of: {', '.join(self._types)}") from None

    def decode(
        self,
        document: object,
        decode_hook: DecodeHook,
        header: JobHeader = NO_HEADER,
        memo: Memo | None = None,
        text: object = None,
    ) -> tuple[list[Any], dict[str, Any]]:
        """Decode the positional and keyword arguments from the value and the header of a job.

        ``text`` is the JSON from which ``document`` was parsed. Without it, a ``Decimal`` may lack digits.

        Raises:
            InvalidValue: a validator has refused an argument.
            TypeError: the arguments do not match the signature or the type hints.
        """
        if not isinstance(document, dict):
            raise TypeError("the value of a job is an object with its arguments by name")
        if header.topic:  # a subscriber takes the fields that it names, so a publisher can add one
            document = {
                name: value for name, value in document.items() if name in self._allowed_keys
            }
        if not self._has_only_scalars(document):
            document = self._decode_by_hints(document, decode_hook, header, memo, text)
        if not self._is_decorated and document.keys() == self._plain_names:
            return [document[name] for name in self._types], {}
        return self._call_of(document, header.meta or {})

    def _decode_by_hints(
        self,
        document: dict[str, Any],
        decode_hook: DecodeHook,
        header: JobHeader,
        memo: Memo | None,
        text: object,
    ) -> dict[str, Any]:
        if not self._allowed_keys.issuperset(document):
            unknown = min(document.keys() - self._allowed_keys)
            raise TypeError(
                f"unknown argument {unknown}; expected one of: {', '.join(self._types)}{self._advice}"
            )
        values: dict[str, Any] = {}
        for name, parameter in self._parameters:
            if name in document:
                # Decoding skips the validators if ``meta["validated"]`` is true. Any producer can write
                # ``header.meta``, so do not trust it for this flag. Take the flag from ``header.validated`` instead.
                meta = (header.meta or {}).get(name, {}) | {"validated": name in header.validated}
                json, hint = document[name], self._hints[name]
                if hint.has_decimal and text:
                    json = with_digits(json, hint, (text, name))
                stored = Packed(json, meta)
                if name not in self._hinted:
                    codec.check_readable_without_hint(stored, f"the argument {name}")
                values[name] = codec.unpack(stored, hint, name, decode_hook, memo)
            elif "default" in (meta := (header.meta or {}).get(name, {})):
                sent, own = meta["default"], parameter.default
                if type(sent) is not type(own) or sent != own:
                    hint = self._hints[name]
                    values[name] = codec.unpack(Packed(sent, {}), hint, name, decode_hook, memo)
            elif parameter.default is parameter.empty and parameter.kind not in {
                _VAR_POSITIONAL,
                _VAR_KEYWORD,
            }:
                raise TypeError(f"the argument {name} is missing{self._advice}")
        return values

    def _call_of(
        self, values: dict[str, Any], metas: Mapping[str, ValueMeta]
    ) -> tuple[list[Any], dict[str, Any]]:
        """Split the decoded ``values`` into positional and keyword arguments.

        A decorated function gets each argument in the way that it was passed to ``enqueue``, if the signature allows
        that.
        """
        positional: list[Any] = []
        named: dict[str, Any] = {}
        for index, (name, parameter) in enumerate(self._parameters):
            if name not in values:
                continue
            value = values[name]
            was_positional = not self._is_decorated or metas.get(name, {}).get("positional")
            if parameter.kind is _VAR_KEYWORD:
                named |= self._checked_keywords(name, value)
            elif parameter.kind is _POSITIONAL_ONLY or (
                parameter.kind is _VAR_POSITIONAL and value
            ):
                # This argument must be positional, so all parameters before it must be too.
                skipped = self._parameters[len(positional) : index]
                positional += [named.pop(each, before.default) for each, before in skipped]
                positional += value if parameter.kind is _VAR_POSITIONAL else [value]
            elif (
                parameter.kind is _POSITIONAL_OR_KEYWORD
                and was_positional
                and len(positional) == index
            ):
                positional.append(value)
            elif parameter.kind is not _VAR_POSITIONAL:
                named[name] = value
        return positional, named

    def _checked_keywords(self, name: str, keywords: dict[str, Any]) -> dict[str, Any]:
        """Return ``keywords``, the value of the parameter ``**name``.

        Raise TypeError if a key names another parameter, because that value would bypass the parameter's type check.
        """
        for each, parameter in self._parameters:
            if each in keywords and parameter.kind in {
                _POSITIONAL_OR_KEYWORD,
                parameter.KEYWORD_ONLY,
            }:
                raise TypeError(f"{name} repeats the argument {each}")
        return keywords


class ItemArguments(Arguments):
    """The codec of a batch job. Each job has one argument, ``item``.

    The function handles a list of items. For ``def f(items: list[A]) -> list[B]``, each job's item has the type ``A``,
    and each job's result has the type ``B``.

    Raises:
        TypeError: the function does not take a list as its one argument, or workers cannot decode the items' type.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        try:
            (self._list_name,) = signature_of(function).bind([]).arguments
        except TypeError as error:
            raise TypeError(f"a batch job takes one argument, the list of items: {error}") from None
        self._of_list = function
        super().__init__(lambda item: item)

    def _find_hints(self) -> tuple[dict[str, Any], set[str]]:
        hints, unresolved = _hints_of(self._of_list)
        hint = hints.get(self._list_name, Any)
        (item,) = _elements_of(hint) or ((Any,) if hint is Any else (None,))
        if item is None:
            raise TypeError(
                f"a batch job gets a list: write {self._list_name}: list[…], not {hint}"
            )
        results = [
            option
            for returned in _options_of(hints.get("return", Any))
            for element in _elements_of(returned) or [returned if returned is type(None) else Any]
            for option in _options_of(element)
            if not (isinstance(option, type) and issubclass(option, BaseException))
        ]
        result: Any = Any if Any in results or not results else Union[tuple(results)]  # noqa: UP007
        names = {self._list_name: "item", "return": "return"}
        types = {"item": item, "return": result}
        found = {own: types[own] for name, own in names.items() if name in hints}
        return found, {names[name] for name in unresolved & names.keys()}


def _unwrapped(hint: Any) -> Any:
    """Resolve an alias from a ``type`` statement. Return any other hint unchanged."""
    return getattr(hint, "__value__", hint)


def _options_of(hint: Any) -> tuple[Any, ...]:
    return (
        get_args(_unwrapped(hint))
        if get_origin(_unwrapped(hint)) in (Union, UnionType)
        else (hint,)
    )


def _elements_of(hint: Any) -> tuple[Any, ...]:
    """Return ``(T,)`` for a hint such as ``list[T]``, or () if the hint is not a list."""
    hint = _unwrapped(hint)
    if get_origin(hint) is Annotated:
        return _elements_of(get_args(hint)[0])
    return (get_args(hint) or (Any,)) if (get_origin(hint) or hint) in LISTS else ()


def _check_needs_no_hint(name: str, original: object, encoded: object) -> None:
    """Check that an argument can be decoded without a type hint. Call this if its hint could not be resolved.

    Raise TypeError for an object that encoding has turned into a string, dict or list, such as a UUID or a dataclass.
    The items of a list or dict are not checked.
    """
    kinds = str | dict | list if is_array(original) else str | dict
    if isinstance(encoded, kinds) and not isinstance(original, type(encoded)):
        raise TypeError(
            f"{name}: workers could not decode it as {type(original).__name__}, because its type hint"
            " cannot be found at run time. Import or define the type at the top of the module, not in a function nor"
            " under `if TYPE_CHECKING:`"
        )


def _decodable_type(hint: Any) -> Any:
    """Return the type to decode a value as. ``Iterable`` becomes ``Sequence``, because msgspec cannot decode it."""
    if hint is Iterable or get_origin(hint) is Iterable:
        return Sequence[get_args(hint) or Any]  # type: ignore[misc] # known at run time only
    return hint


def _type_of(parameter: inspect.Parameter, hint: Any) -> Any:
    hint = _decodable_type(hint)
    if parameter.kind is _VAR_POSITIONAL:
        return tuple[hint, ...]
    return dict[str, hint] if parameter.kind is _VAR_KEYWORD else hint


def _hints_of(function: Callable[..., Any]) -> tuple[dict[str, Any], set[str]]:
    """Return the type hints, and the names of the parameters whose hints cannot be resolved at run time."""
    function = inspect.unwrap(function)
    resolved: dict[str, Any] = {}
    annotations = annotations_of(function)
    for name, hint in annotations.items():
        # A class needs no resolving. This shortcut matters, because every workflow step reads its function's hints.
        if isinstance(hint, type):
            resolved[name] = hint
            continue
        # Resolve each hint separately, because get_type_hints fails as a whole if one of them is unknown.
        with suppress(NameError, TypeError, AttributeError):
            holder: Any = SimpleNamespace(__annotations__={name: hint})
            resolved |= get_type_hints(
                holder, getattr(function, "__globals__", {}), include_extras=True
            )
    return resolved, annotations.keys() - resolved.keys()

"""Rebuild a value from its JSON and its type hint without running validators. Pure.

Validators may read the clock, or change a value each time they see it. So a value that was validated once is put
together field by field, with nested records as records. Neither pydantic's ``model_construct``, which leaves nested
models as dicts, nor msgspec, which always calls ``__post_init__``, can do that.

The result is not always right: a custom serializer may write what only a validator can read, and of a union's members
this takes the one whose fields fit best. So :mod:`raftq.jobs.serialization.codec` compares it with the original before
it relies on it.
"""

import dataclasses
import sys
from collections import abc
from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import deepcopy
from datetime import date, datetime
from functools import cache, lru_cache, partial
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    NamedTuple,
    NotRequired,
    Required,
    TypeAlias,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec

from raftq.jobs.serialization.json_types import DecodeHook, decode
from raftq.jobs.serialization.pydantic_hints import adapter_of, cached_by_hint, is_plain
from raftq.jobs.serialization.records import (
    MAX_CLASSES_CACHED,
    compared_field_names,
    is_model,
    set_field,
)

Default: TypeAlias = Callable[[str, Any, Callable[[], Any]], Any]
"""Returns the value of a field that the JSON lacks. Takes its path, its type hint, and a function that makes it."""
_Config: TypeAlias = tuple[tuple[str, Any], ...] | None
"""pydantic's settings for reading the JSON of the enclosing model; None if msgspec has written it."""

_SCALARS: Final = (str, int, float, bool, NoneType)
_COLLECTIONS: Final[dict[Any, Any]] = {
    **dict.fromkeys((list, abc.Sequence, abc.MutableSequence, abc.Collection), list),
    **dict.fromkeys((set, abc.Set, abc.MutableSet), set),
    frozenset: frozenset,
}
_POST_INITS: Final = ("__post_init__", "__attrs_post_init__")


class _Field(NamedTuple):
    name: str
    keys: tuple[str, ...]  # that it may have in JSON
    hint: Any
    default: Callable[[dict[str, Any]], Any] | None  # takes the fields before it
    is_stored: bool = True


class Rebuilder:
    """Rebuilds one value. ``build`` raises TypeError or ValueError if the JSON does not have the shape of the hint.

    With ``checks_constraints``, it also validates what is outside of records, such as a bare ``PositiveInt``. A record
    needs no check, because it was valid when it was made.
    """

    def __init__(
        self, hook: DecodeHook, default: Default, *, checks_constraints: bool = False
    ) -> None:
        self._hook, self._default, self._checks_constraints = hook, default, checks_constraints

    def build(self, json: Any, hint: Any, path: str, config: _Config = None) -> Any:
        """Return the value at ``path``."""
        if hint is Any or (type(json) is hint and hint in _SCALARS):
            return json
        if config is None and is_plain(hint):
            return decode(json, hint, path, self._hook)
        origin, parts = get_origin(hint) or hint, get_args(hint)
        if (inner := _unwrapped(hint)) is not hint:
            return self._constrained(json, hint, inner, path, config)
        if origin in (Union, UnionType):
            return self._member(json, parts, path, config)
        if isinstance(origin, type) and (fields := _fields_of(hint)) is not None:
            checks, self._checks_constraints = self._checks_constraints, False
            try:
                self._checks_constraints = checks and compared_field_names(origin) is None
                return self._record(json, origin, fields, path, config)
            finally:
                self._checks_constraints = checks
        return self._container(json, hint, path, config)

    def _constrained(self, json: Any, hint: Any, inner: Any, path: str, config: _Config) -> Any:
        try:
            value = self.build(json, inner, path, config)
        except (TypeError, ValueError):
            if not any(hasattr(it, "when_used") for it in get_args(hint)[1:]):
                raise
            return self._leaf(
                json, hint, path, config
            )  # only its validator can undo its serializer
        if self._checks_constraints and _has_constraints(hint):
            if (adapter := adapter_of(hint)) is None:
                decode(json, hint, path, self._hook)
            elif adapter.validate_python(deepcopy(value)) != value:
                raise ValueError(f"{path}: its validator changes it")
        return value

    def _member(self, json: Any, members: tuple[Any, ...], path: str, config: _Config) -> Any:
        for member in sorted(members, key=partial(_misfit, json)):
            with suppress(TypeError, ValueError):
                return self.build(json, member, path, config)
        raise TypeError(f"{path}: no member of the union fits")

    def _container(self, json: Any, hint: Any, path: str, config: _Config) -> Any:
        origin, parts = get_origin(hint), get_args(hint)
        if parts and origin in (dict, abc.Mapping, abc.MutableMapping):
            return {
                self._key(key, parts[0], path, config): self.build(
                    item, parts[1], f"{path}.{key}", config
                )
                for key, item in _expect(json, dict, path).items()
            }
        if not parts or not (origin is tuple or origin in _COLLECTIONS):
            return self._leaf(json, hint, path, config)
        items = _expect(json, list | tuple, path)
        hints = parts if origin is tuple and parts[-1] is not ... else parts[:1] * len(items)
        return _COLLECTIONS.get(origin, tuple)(
            self.build(item, part, f"{path}[{index}]", config)
            for index, (item, part) in enumerate(zip(items, hints, strict=True))
        )

    def _key(self, key: str, hint: Any, path: str, config: _Config) -> Any:
        while not self._checks_constraints and (inner := _unwrapped(hint)) is not hint:
            hint = inner
        if hint is str:
            return key
        (value,) = self._leaf({key: None}, dict[hint, None], path, config)
        return value

    def _leaf(self, json: Any, hint: Any, path: str, config: _Config) -> Any:
        if config is None:
            return decode(json, hint, path, self._hook)
        return _adapter_for(hint, config).validate_json(msgspec.json.encode(json))

    def _record(
        self, json: Any, cls: Any, fields: tuple[_Field, ...], path: str, config: _Config
    ) -> Any:
        given = _by_key(json, cls, fields, path)
        if is_model(cls):
            config = _config_of(cls)
        values, present = dict[str, Any](), set[str]()
        for name, keys, hint, default, is_stored in fields:
            if (key := next(filter(given.__contains__, keys), None)) is not None:
                values[name] = self.build(given.pop(key), hint, f"{path}.{name}", config)
                present.add(name)
            elif default is not None:
                make = partial(default, values)
                values[name] = self._default(f"{path}.{name}", hint, make) if is_stored else make()
            elif not (issubclass(cls, dict) and name in cls.__optional_keys__):
                raise TypeError(f"{path}: {name} is missing")
        if is_model(cls):
            return _model_of(cls, values, present, given)
        if issubclass(cls, dict | tuple):
            return cls(**values)
        return (
            _struct_of(cls, values) if issubclass(cls, msgspec.Struct) else _object_of(cls, values)
        )


def _expect(json: Any, kind: Any, path: str) -> Any:
    if not isinstance(json, kind):
        raise TypeError(f"{path}: unexpected {type(json).__name__}")
    return json


def _by_key(json: Any, cls: Any, fields: tuple[_Field, ...], path: str) -> dict[str, Any]:
    """Return the JSON of a record as a new dict."""
    if getattr(cls, "__pydantic_root_model__", False):
        return {"root": json}
    struct = getattr(cls, "__struct_config__", None)
    tag = struct.tag if struct else None
    if issubclass(cls, tuple) or (struct and struct.array_like):
        keys = [struct.tag_field] if struct and tag is not None else []
        keys += [field.keys[0] for field in fields]
        json = dict(zip(keys, _expect(json, list | tuple, path), strict=False))
    given = dict(_expect(json, dict, path))
    if struct and tag is not None and given.pop(struct.tag_field, tag) != tag:
        raise TypeError(f"{path}: it is no {cls.__name__}")
    return given


# --- type hints ---------------------------------------------------------------------------------


def _unwrapped(hint: Any) -> Any:
    """Return the type behind an annotation, an alias or one of pydantic's constrained dates; or else the hint itself."""
    origin = get_origin(hint) or hint
    if origin in (Annotated, Required, NotRequired, Final):
        return get_args(hint)[0]
    if getattr(origin, "__module__", "") == "pydantic.types":
        for suffix, base in (("Datetime", datetime), ("Date", date)):
            if getattr(origin, "__name__", "").endswith(suffix):
                return base
    if hasattr(origin, "__value__"):  # of a ``type`` statement
        return _substituted(origin.__value__, origin.__type_params__, get_args(hint))
    return Any if isinstance(hint, TypeVar) else getattr(hint, "__supertype__", hint)


def _has_constraints(hint: Any) -> bool:
    if get_origin(hint) is not Annotated:
        return isinstance(hint, type)  # a constrained date
    return not all(getattr(it, "discriminator", None) for it in get_args(hint)[1:])


def _substituted(hint: Any, variables: tuple[Any, ...], arguments: tuple[Any, ...]) -> Any:
    """Replace the type variables of a generic class in the hint of one of its fields."""
    known = dict(zip(variables, arguments, strict=False))
    if isinstance(hint, TypeVar):
        return known.get(hint, hint)
    used = getattr(hint, "__parameters__", ()) if known and get_origin(hint) else ()
    return hint[tuple(known.get(it, it) for it in used)] if used else hint


def _misfit(json: Any, member: Any) -> tuple[int, int]:
    """Rank the member of a union: by the keys that it would ignore, and then by the fields that the JSON lacks."""
    while (inner := _unwrapped(member)) is not member:
        member = inner
    origin = get_origin(member) or member
    fields = _fields_of(member) if isinstance(json, dict) and isinstance(origin, type) else None
    if fields is None:
        return 0, 0 if type(json) is origin else 1
    found = sum(not json.keys().isdisjoint(field.keys) for field in fields)
    return len(json) - found, len(fields) - found


@lru_cache(MAX_CLASSES_CACHED)
def _config_of(model: Any) -> _Config:
    config = model.model_config
    return (
        ("val_json_bytes", config.get("ser_json_bytes", "utf8")),
        ("use_enum_values", config.get("use_enum_values", False)),
        ("arbitrary_types_allowed", True),
    )


@cached_by_hint
def _adapter_for(hint: Any, config: tuple[tuple[str, Any], ...]) -> Any:
    pydantic = sys.modules["pydantic"]
    try:
        return pydantic.TypeAdapter(hint, config=dict(config))
    except pydantic.PydanticUserError as error:
        raise TypeError(str(error)) from None


# --- the fields of each kind of record ----------------------------------------------------------


@cached_by_hint
def _fields_of(hint: Any) -> tuple[_Field, ...] | None:
    """Return the fields of a record, a named tuple or a typed dict, and None for any other class."""
    cls = get_origin(hint) or hint
    if is_model(cls) or hasattr(cls, "__pydantic_fields__"):
        fields = _pydantic_fields(cls)
    elif (defaults := _defaults_of(cls)) is not None:
        hints = get_type_hints(cls, include_extras=True)
        keys = getattr(cls, "__struct_encode_fields__", defaults)
        fields = [
            _Field(name, (key,), hints.get(name, Any), default)
            for (name, default), key in zip(defaults.items(), keys, strict=True)
        ]
    else:
        return None
    variables = getattr(cls, "__parameters__", ())
    return tuple(
        it._replace(hint=_substituted(it.hint, variables, get_args(hint))) for it in fields
    )


def _pydantic_fields(cls: Any) -> list[_Field]:
    if is_model(cls):
        cls.model_rebuild(raise_errors=False)  # resolves forward references, if that is still due
    fields = []
    for name, info in (cls.model_fields if is_model(cls) else cls.__pydantic_fields__).items():
        aliases = getattr(info.validation_alias, "choices", [info.validation_alias])
        keys = tuple(it for it in (info.serialization_alias, name, *aliases) if isinstance(it, str))
        serializers = [it for it in info.metadata if hasattr(it, "when_used")]
        hint = Annotated[info.annotation, *info.metadata] if serializers else info.annotation
        default = None if info.is_required() else partial(_pydantic_default, info)
        fields.append(_Field(name, keys, hint, default, not info.exclude))
    return fields


def _pydantic_default(info: Any, earlier: dict[str, Any]) -> Any:
    if getattr(info, "default_factory_takes_validated_data", False):
        return info.default_factory(earlier)
    return info.get_default(call_default_factory=True)


def _defaults_of(cls: Any) -> Mapping[str, Callable[[dict[str, Any]], Any] | None] | None:
    if issubclass(cls, msgspec.Struct):
        fields: Any = msgspec.structs.fields(cls)
        return {it.name: _maker(it.default, it.default_factory, msgspec.NODEFAULT) for it in fields}
    if dataclasses.is_dataclass(cls):
        fields, missing = dataclasses.fields(cls), dataclasses.MISSING
        return {it.name: _maker(it.default, it.default_factory, missing) for it in fields}
    if hasattr(cls, "__attrs_attrs__"):
        nothing = sys.modules["attr"].NOTHING
        return {
            it.name: _maker(it.default, getattr(it.default, "factory", nothing), nothing)
            for it in cls.__attrs_attrs__
        }
    if issubclass(cls, tuple) and hasattr(cls, "_fields"):
        known: Any = vars(cls).get("_field_defaults", {})
        return {name: _maker(known.get(name, ...), ..., ...) for name in cls._fields}
    return dict.fromkeys(cls.__annotations__) if hasattr(cls, "__optional_keys__") else None


def _maker(default: Any, factory: Any, missing: object) -> Callable[[dict[str, Any]], Any] | None:
    if factory is not missing:
        return lambda _: factory()
    return None if default is missing else lambda _: default


# --- making records -----------------------------------------------------------------------------


def _derive(record: Any, values: dict[str, Any], hooks: list[Callable[[Any], object]]) -> None:
    """Set the fields, and let ``hooks`` compute other attributes. They can neither change nor refuse the fields."""
    for name, value in (deepcopy(values) if hooks else {}).items():
        set_field(record, name, value)
    for hook in hooks:
        with suppress(Exception):
            hook(record)
    for name, value in values.items():
        set_field(record, name, value)


def _object_of(cls: Any, values: dict[str, Any]) -> Any:
    record = object.__new__(cls)
    _derive(record, values, [getattr(cls, name) for name in _POST_INITS if hasattr(cls, name)])
    return record


def _model_of(cls: Any, values: dict[str, Any], present: set[str], unknown: dict[str, Any]) -> Any:
    validators = cls.__pydantic_decorators__.model_validators.values()
    extra, is_incomplete = cls.model_config.get("extra"), len(present) < len(values)
    may_migrate = is_incomplete and any(it.info.mode != "after" for it in validators)
    if unknown and (extra == "forbid" or may_migrate):
        raise TypeError(f"{cls.__name__} has no field {min(unknown)}")
    model = object.__new__(cls)
    if not cls.__pydantic_root_model__:
        set_field(model, "__pydantic_extra__", unknown if extra == "allow" else None)
    if cls.__pydantic_post_init__ or not cls.__pydantic_root_model__:
        set_field(model, "__pydantic_private__", None)
    hooks = [lambda it: it.model_post_init(None)] if cls.__pydantic_post_init__ else []
    if cls.__private_attributes__:
        hooks += [it.func for it in validators if it.info.mode == "after"]
    set_field(model, "__pydantic_fields_set__", set())
    _derive(model, values, hooks)
    set_field(model, "__pydantic_fields_set__", present.union(model.model_extra or ()))
    return model


def _struct_of(cls: Any, values: dict[str, Any]) -> Any:
    if not hasattr(cls, "__post_init__"):
        return cls(**values)
    # Only its constructor can make a struct.
    record = _without_post_init(cls)(**values)
    vars(object)["__class__"].__set__(record, cls)
    return record


@cache
def _without_post_init(cls: Any) -> Any:
    return type(cls)(cls.__name__, (cls,), {"__post_init__": lambda _: None})

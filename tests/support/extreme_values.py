"""Documents in which one field has an extreme value, derived from the documents' types."""

from collections.abc import Iterator, Mapping
from itertools import product
from typing import Any, Final

from msgspec import Raw, inspect

_JSON_TEXTS: Final = (
    b"1" + b"0" * 30,
    b'{"n": [-1%b, 1e999]}' % (b"0" * 400),
    b"[" * 99 + b"]" * 99,
    b"[" * 199 + b"]" * 199,
    b'"\\u0000\\uffff"',
    b"null",
)
AN_OBJECT: Final = Raw(b"{}")  # the ordinary value of a raw field that must be an object
_ODD_TEXTS: Final = ("", "\0\n\x1b", '\u2028"\\%s{}*')
_UNBOUNDED_CHARS: Final = 10_000

Path = tuple[str, ...]


def _variants(type_: inspect.Type) -> list[Any]:
    """Return the alternatives of a type, without their annotations."""
    if isinstance(type_, inspect.Metadata):
        return _variants(type_.type)
    if isinstance(type_, inspect.UnionType):
        return [variant for member in type_.types for variant in _variants(member)]
    return [type_]


def plain(type_: inspect.Type, known: Mapping[str, Any]) -> Any:
    """Return an ordinary value of a type.

    ``known`` supplies the values of struct fields. Its keys are "Class.field", or just "field" for required fields.
    """
    match _variants(type_)[0]:
        case inspect.StructType(cls=cls, fields=fields):
            values = {
                field.name: known[field.name] if field.name in known else plain(field.type, known)
                for field in fields
                if field.required
            }
            names = {field.name: f"{cls.__name__}.{field.name}" for field in fields}
            return cls(**values | {name: known[key] for name, key in names.items() if key in known})
        case inspect.ListType(item_type=item):
            return [plain(item, known)]
        case inspect.LiteralType(values=values):
            return values[0]
        case inspect.StrType():
            return "a"
        case _:
            return Raw(b"1")


def extremes(
    type_: inspect.Type, known: Mapping[str, Any], usual: Any = None
) -> Iterator[tuple[Path, Any]]:
    """Yield values of a type that are extreme in one place, each with the path of that place.

    Values are not validated, so they may exceed the limits of the type. A long text begins with ``usual``.
    """
    for variant in _variants(type_):
        if isinstance(variant, inspect.StructType):
            for field in variant.fields:
                base = plain(variant, known)
                usual = getattr(base, field.name) or known.get(field.name)
                for path, value in extremes(field.type, known, usual):
                    fields = {other.name: getattr(base, other.name) for other in variant.fields}
                    yield (
                        (variant.cls.__name__, field.name, *path),
                        variant.cls(**fields | {field.name: value}),
                    )
        elif isinstance(variant, inspect.ListType):
            first = usual[0] if usual else None
            yield from ((path, [item]) for path, item in extremes(variant.item_type, known, first))
        elif isinstance(variant, inspect.TupleType):
            yield from (
                ((), item) for item in product(*(_scalars(t, None) for t in variant.item_types))
            )
        elif isinstance(variant, inspect.DictType):
            yield from ((path, {"a": item}) for path, item in extremes(variant.value_type, known))
            yield from (((), {text: "a"}) for text in _ODD_TEXTS)
        else:
            yield from (((), value) for value in _scalars(variant, usual))


def _scalars(type_: Any, usual: Any) -> list[Any]:
    match type_:
        case inspect.IntType(ge=low, le=high):
            return [-(10**30) if low is None else low, 10**30 if high is None else high]
        case inspect.StrType(max_length=limit):
            start = usual if isinstance(usual, str) else ""
            room = (limit or _UNBOUNDED_CHARS) - len(start)
            longest = [start + "x" * room, start + "\U0010ffff" * (room // 4)]
            return [*longest, *(start + text for text in _ODD_TEXTS)]
        case inspect.BytesType():
            return [b"", b"\xff\0"]
        case inspect.BoolType() | inspect.LiteralType():
            return list(getattr(type_, "values", [True]))
        case inspect.RawType() | inspect.AnyType():
            form = b'{"a": %b}' if usual is AN_OBJECT else b"%b"
            return [Raw(form % text) for text in _JSON_TEXTS]
        case inspect.NoneType():
            return []
    raise TypeError(f"add extreme values for {type_}")

"""Notice that a replay would give a stored result to a call with other inputs. No I/O.

If each call of a replay has the recorded inputs, the replay is an execution that could have happened. But a deploy may
add a field to an argument, or edit a step and what it captures. The journal has no room for the inputs themselves, so
it has hashes, which tell such a deploy from other data:

- Arguments of the same *form* must be equal. The form is what a deploy changes: the names of the arguments, how many
  dict keys each has, and the fields of the records' classes. It omits which keys a dict has, because keys can be data.
- Arguments of another form must agree in the fields that all their rows have in both versions.
- What a step captures may differ, because it may be a client with a new token. But two calls may not swap it.

Journals store these hashes, so their computation may never change.
"""

from collections.abc import Iterator, Mapping
from collections.abc import Set as AbstractSet
from itertools import chain, compress, islice
from operator import itemgetter
from typing import Any, Final, TypeAlias

from raftq.jobs.serialization.records import SCALARS, compared_field_names
from raftq.workflows.calls.values import digest_of
from raftq.workflows.compatibility import IF_HARMLESS, CodeChanged

MAX_FIELDS: Final = (
    10  # with a hash of their own; the rows of 200 calls must fit into one journal entry
)
_MAX_PATHS: Final = 100  # at which such fields are sought
# ``Captures`` compares so many calls. A digest has 32 bits, so among many more, two could be equal by chance.
MAX_DIFFERING_CALLS: Final = 500
_ARRAYS: Final = frozenset[type]({list, tuple})
_CONTAINERS: Final = _ARRAYS | {dict}

# A path of keys and indexes, in which None stands for each item of a list, and all the values at that path.
_Field: TypeAlias = tuple[list[object], list[Any]]


def inputs_of(classes: set[type], shown: Mapping[str, Any], outline: Any, digest: str = "") -> str:
    """Return the ``Row.inputs`` of a call: hashes of the form, of the values and of some fields, joined by spaces.

    ``shown`` has the arguments as JSON types, and ``classes`` their ``classes_in``. The result is "" if their
    ``outline`` is exact. Pass ``digest_of(shown)`` as ``digest`` if it is known.
    """
    if outline.keys() == shown.keys() and SCALARS.issuperset(map(type, shown.values())):
        return ""
    form = {
        "keys": {name: _count_keys(value) for name, value in shown.items()},
        "records": sorted(filter(None, map(_names_in, classes))),
    }
    hashes = [digest_of(form), digest or digest_of(shown)]
    if not any(map(_may_shift_fields, classes)):
        for path, values in islice(_fields_in([*_omitted(outline, shown, [])]), MAX_FIELDS):
            hashes.append(f"{digest_of({'path': path})}={digest_of({'values': values})}")
    return " ".join(hashes)


def _count_keys(json: Any) -> int:
    count, level = 0, [json]
    while level:
        rows = _of_types(level, {dict})
        count += sum(map(len, rows))
        level = _of_types(
            [*chain(*_of_types(level, _ARRAYS), *map(dict.values, rows))], _CONTAINERS
        )
    return count


def _of_types(values: list[Any], types: AbstractSet[type]) -> list[Any]:
    """Return the values that have exactly one of these types. The loop runs in C, because a value has many scalars."""
    return [*compress(values, map(types.__contains__, map(type, values)))]


def _names_in(cls: Any) -> list[str]:
    """Return the names of a record's fields, and their JSON aliases; [] for any other class."""
    names = compared_field_names(cls) or _tuple_fields(cls)
    infos = getattr(cls, "__pydantic_fields__", {}).values()
    aliases = [info.serialization_alias or "" for info in infos]
    return [*names, *aliases, *getattr(cls, "__struct_encode_fields__", ())]


def _tuple_fields(cls: type) -> tuple[str, ...]:
    names = getattr(cls, "_fields", ())
    return names if issubclass(cls, tuple) and isinstance(names, tuple) else ()


def _may_shift_fields(cls: type) -> bool:
    """Return whether a new field can move the others: in a record that is an array, or in a sorted set of records."""
    is_array = getattr(getattr(cls, "__struct_config__", None), "array_like", False)
    return bool(is_array or _tuple_fields(cls) or issubclass(cls, set | frozenset))


def _omitted(outline: Any, json: Any, path: list[object]) -> Iterator[_Field]:
    """Yield the lists and dicts in a value whose contents its outline lacks."""
    if type(json) not in _CONTAINERS:
        return
    if isinstance(outline, str) or len(outline) != len(json):
        yield path, [json]
    elif type(json) is dict:
        for (key, item), short in zip(json.items(), outline.values(), strict=True):
            yield from _omitted(short, item, [*path, key])
    else:
        for index, item in enumerate(json):
            yield from _omitted(outline[index], item, [*path, index])


def _fields_in(found: list[_Field]) -> Iterator[_Field]:
    """Yield the fields of scalars within these fields, level by level."""
    for path, values in islice(found, _MAX_PATHS):
        if SCALARS.issuperset(map(type, values)):
            yield path, values
            continue
        if lists := _of_types(values, _ARRAYS):
            found.append(([*path, None], [*chain(*lists)]))
        if rows := _of_types(values, {dict}):
            keys = sorted(set(rows[0]).intersection(*rows), key=str)[:_MAX_PATHS]
            found += [([*path, key], [*map(itemgetter(key), rows)]) for key in keys]


def inputs_match(recorded: str, asked: str) -> bool:
    """Return whether two calls differ at most in fields that only one has. Either may lack ``Row.inputs``."""
    old, new = recorded.split(), asked.split()
    if old[:1] == new[:1]:
        return old[:2] == new[:2]
    fields = {field.partition("=")[0]: field for field in old[2:]}
    return all(fields.get(field.partition("=")[0], field) == field for field in new[2:])


class Captures:
    """Notices that the calls of a function capture the recorded values in another order, as in a loop over a set."""

    def __init__(self) -> None:
        # Of the calls whose digest differs from the recorded one: the function and the digest, and the step's number.
        self._recorded: dict[tuple[object, str], int] = {}
        self._asked: set[tuple[object, str]] = set()

    def note(self, number: int, name: str, code: object, digests: tuple[str, str]) -> None:
        """Note the recorded and the new digest of a step whose function has ``code``. Raises CodeChanged."""
        recorded, asked = [((name, code), digest) for digest in digests]
        if recorded == asked or len(self._recorded) >= MAX_DIFFERING_CALLS:
            return
        self._recorded.setdefault(recorded, number)
        self._asked.add(asked)
        if asked in self._recorded or recorded in self._asked:
            first = min(at for (other, _), at in self._recorded.items() if other == (name, code))
            raise CodeChanged(
                f"from step {first} on, the calls of {name} capture their values in another order,"
                f" as in a loop over a set; {IF_HARMLESS}",
                first,
            )

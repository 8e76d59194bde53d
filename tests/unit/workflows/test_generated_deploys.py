"""The codec's rule for deploys, on generated pairs of an old and a new class, in both directions.

If a deploy only adds optional fields, removes fields or moves classes, a stored value keeps its
other fields. It waits only if the new class forbids its keys, or a union has become ambiguous.
Whatever the deploy, no stored member of a union is read as another member. What cannot be read
raises TypeError, on which a job or a workflow waits for compatible code.
"""

from contextlib import suppress
from dataclasses import field, make_dataclass
from functools import reduce
from itertools import permutations
from operator import or_

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import create_model, model_validator

from raftq.jobs.serialization import codec

pytestmark = pytest.mark.slow

# By field: its type, its input, and a validator that would alter its own output, or raise on it.
ALTERING = {
    "cents": (int, 12, lambda it: it * 100),
    "stops": (list[str], ["a", "b", "c"], lambda it: it[::-1]),
    "labels": (dict[str, int], {"a": 1}, lambda it: {f"x-{key}": it[key] for key in it}),
    "stock": (dict[str, int], {"pen": 1, "ink": 2}, lambda it: dict([*it.items()][1:])),
    "ranks": (dict[str, int], {"a": 1, "b": 2}, lambda it: dict(reversed(it.items()))),
    "email": (str | None, ["a@x.org"], lambda it: it[0] if isinstance(it, list) else None),
}
RAISING = {
    "tags": (list[str], "a,b", lambda it: it.split(",")),
    "plan": (str, "p1", lambda it: {"p1": "gold"}[it]),
    "share": (int, 2, lambda it: 1 // it),
    "code": (str, "7", lambda it: f"#{int(it)}"),
    "size": (int, "abc", len),
}
KINDS = st.sampled_from(["model", "dataclass", "struct", "forbidding model", "model equal by id"])
PLACES = st.sampled_from(["alone", "list", "dict", "field"])


def record(kind, name, fields, validators=(), module="shop"):
    """Return a class. ``fields`` has ``(type, default)`` by name, with ``...`` for no default."""

    def before(data):
        return data | {key: convert(data[key]) for key, convert in validators}

    def post_init(self):
        for key, convert in validators:
            setattr(self, key, convert(getattr(self, key)))

    rows = [(key, *(it[:1] if it[1] is ... else it)) for key, it in fields.items()]
    options = {"namespace": {"__post_init__": post_init}, "kw_only": True}
    if kind == "struct":
        cls = msgspec.defstruct(name, rows, **options)
    elif kind == "dataclass":
        rows = [(*it[:2], field(default=it[2])) if it[2:] else it for it in rows]
        cls = make_dataclass(name, rows, **options)
    else:
        config = {"extra": "forbid" if kind == "forbidding model" else "ignore"}
        hooks = {"before": model_validator(mode="before")(before)} if validators else {}
        cls = create_model(name, __config__=config, __validators__=hooks, **fields)
    if kind == "model equal by id":
        cls.__eq__ = lambda self, other: self.id == other.id
    cls.__module__ = module
    return cls


def placed(place, hint):
    """Return a hint around this one, and the functions that put a value in and take it out."""
    if place == "field":
        box = make_dataclass("Box", [("item", hint)])
        return box, box, lambda it: it.item
    return {
        "alone": (hint, lambda it: it, lambda it: it),
        "list": (list[hint], lambda it: [it, it], lambda it: it[1]),
        "dict": (dict[str, hint], lambda it: {"a": it}, lambda it: it["a"]),
    }[place]


def write(value, hint, place, pack=codec.pack_validated):
    outer, put, _ = placed(place, hint)
    return msgspec.json.encode(tuple(pack(put(value), outer, "value")))


def read(text, hint, place):
    outer, _, take = placed(place, hint)
    return take(codec.unpack(codec.packed(*msgspec.json.decode(text)), outer, "value"))


@pytest.mark.parametrize("pool", [ALTERING, RAISING | ALTERING], ids=["altering", "raising"])
@given(data=st.data(), kind=KINDS, place=PLACES)
def test_unpack_keeps_the_other_fields(pool, data, kind, place):
    names = data.draw(st.lists(st.sampled_from([*pool]), min_size=1, max_size=3, unique=True))
    required = {"id": (int, ...)} | {name: (pool[name][0], ...) for name in names}
    validators, releases = [(name, pool[name][2]) for name in names], []
    for _ in range(2):
        optional = data.draw(st.lists(st.sampled_from(["note", "ref", "url"]), unique=True))
        fields = required | dict.fromkeys(optional, (str, "default"))
        module = data.draw(st.sampled_from(["shop", "shop.models"]))
        releases.append((record(kind, "Item", fields, validators, module), optional))
    for (old, had), (new, has) in permutations(releases):
        value = old(id=1, **{name: pool[name][1] for name in names}, **dict.fromkeys(had, "given"))
        text = write(value, old, place)
        if kind == "forbidding model" and set(had) - set(has):
            with pytest.raises(TypeError):
                read(text, new, place)
            continue
        got = read(text, new, place)
        assert type(got) is new
        for name in [*required, *has]:
            assert repr(getattr(got, name)) == repr(getattr(value, name, "default"))


# The members of a union in their order, each with the defaults of its fields besides ``id``.
UNIONS = st.dictionaries(
    st.sampled_from(["Paid", "Declined", "Pending"]),
    st.dictionaries(st.sampled_from(["reason", "url"]), st.sampled_from([..., ""])),
    min_size=1,
)
# The members stay in their module, move with the deploy, or differ only by their modules.
NAMINGS = st.sampled_from(["shop.{name}", "{release}.{name}", "{name}.Event"])


def members_of(kind, union, naming, release):
    members = {}
    for name, fields in union.items():
        module, class_name = naming.format(name=name, release=release).split(".")
        typed = {key: (str, it) for key, it in ({"id": ...} | fields).items()}
        members[name] = record(kind, class_name, typed, module=module)
    return members


@pytest.mark.parametrize("pack", [codec.pack_validated, codec.pack], ids=["result", "argument"])
@settings(max_examples=settings().max_examples // 2)
@given(
    unions=st.tuples(UNIONS, UNIONS),
    kind=st.sampled_from(["model", "dataclass"]),
    place=PLACES,
    naming=NAMINGS,
)
def test_unpack_reads_no_member_of_a_union_as_another(pack, unions, kind, place, naming):
    for old, new in permutations(unions):
        writers, readers = members_of(kind, old, naming, "v1"), members_of(kind, new, naming, "v2")
        for name, cls in writers.items() if len(old) > 1 else ():
            value, text = cls(id="1", **dict.fromkeys(old[name], "given")), None
            with suppress(TypeError):  # the sender's own union is ambiguous
                text = write(value, reduce(or_, writers.values()), place, pack)
            if text is None:
                continue
            fitting = [
                other
                for other, fields in new.items()
                if all(key in old[name] for key, default in fields.items() if default is ...)
            ]
            try:
                copy = read(text, reduce(or_, readers.values()), place)
            except TypeError as error:
                assert not isinstance(error, codec.InvalidValue)  # noqa: PT017 - it may also be read
                assert fitting != [name]
            else:
                (got,) = (other for other, it in readers.items() if type(copy) is it)
                is_renamed = name not in new and got not in old
                assert got == name or is_renamed

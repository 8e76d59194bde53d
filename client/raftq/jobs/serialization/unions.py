"""Detect that a value with a union type, such as ``Paid | Refunded``, was decoded as the wrong class. No I/O.

JSON has no classes, so the decoder chooses a class by the object's keys. After a deploy, it may choose differently.
The writer therefore stores two pieces of metadata with the value:

- ``members``: how many instances of each class are in each field.
- ``rivals``: the classes that could be confused. For a ``Paid`` in ``Paid | Refunded``, it lists both classes.

The reader counts the instances again. If a field now has fewer of one class and more of another, the reader refuses
the value. Two kinds of code changes are tolerated:

- A renamed class: its old name is in none of the reader's unions, and its new name was in none of the writer's.
- A class that has moved to another module: a class that only one side knows is compared by its name alone.

Counts are smaller than a list of each instance's class, and still match after a validator has sorted a list. But they
cannot show that two classes have swapped equally many instances within one field.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from itertools import product

from raftq.jobs.serialization.alignment import omitted_fields
from raftq.jobs.serialization.hints import Hint
from raftq.jobs.serialization.meta import meta_of, place_of
from raftq.wire.job_header import ValueMeta


def classes_in(members: Iterable[str]) -> set[str]:
    """Return the class ids in the keys of a value's ``members`` metadata. A key has the form "Class.field:CLASS_ID"."""
    return {key.rpartition(":")[2] for key in members}


def name_in(class_id: str) -> str:
    """Return the class name in a class id: "Paid" for "Paid#1c291ca3"."""
    return class_id.partition("#")[0]


def union_meta(members: dict[str, int], hint: Hint) -> ValueMeta:
    """Return the metadata that lets a reader check that it has decoded each union as the right class.

    The key "members" counts the instances of each class in the value. The key "rivals" lists all alternatives in the
    unions that contain these classes. Return {} if no class in the value belongs to a union.
    """
    unions = [hint.rivals[class_id] for class_id in classes_in(members) if class_id in hint.rivals]
    return {"members": members, "rivals": sorted(set().union(*unions))} if unions else {}


def check_members(value: object, json: object, meta: ValueMeta, hint: Hint, name: str) -> None:
    """Raise TypeError if decoding has chosen a different member of a union than the writer stored.

    ``value`` was decoded from ``json``. ``meta`` says which classes the writer's value had.
    """
    stored = meta.get("members")
    rivals = set(meta.get("rivals", ()))
    if not (stored and (rivals or hint.rivals)) or (found := meta_of(value)["members"]) == stored:
        return
    read = Counter(found)
    for record, field in omitted_fields(value, json):
        # ``stored`` counts only the class instances that are in the JSON. This field is not in the JSON, so subtract
        # the instances in its default value from ``read``. If a validator has set the field, subtract nothing.
        if field not in getattr(record, "model_fields_set", ()):
            read -= Counter(
                meta_of(getattr(record, field, None), place_of(record, field))["members"]
            )
    unmoved = hint.class_ids & (classes_in(stored) | rivals)

    def key_of(class_id: str) -> str:
        return class_id if class_id in unmoved else name_in(class_id)

    old_rivals, new_rivals = set(map(key_of, rivals)), set(map(key_of, hint.rivals))
    then, now = _by_field(stored, read, key_of), _by_field(read, stored, key_of)
    for place, counts in then.items():
        for lost, gained in product(sorted(counts - now[place]), sorted(now[place] - counts)):
            if (lost in new_rivals and lost != "dict") or {lost, gained} <= old_rivals:
                old, new = name_in(lost), name_in(gained)
                other = f"another {new}" if new == old else new
                raise TypeError(f"{name}: a stored {old} would now be read as {other}")


def _by_field(
    members: dict[str, int], others: dict[str, int], key_of: Callable[[str], str]
) -> dict[str | None, Counter[str]]:
    """Group the counts of class instances by field: turn ``{"FIELD:CLASS_ID": n}`` into ``{FIELD: {class: n}}``.

    The caller compares ``members`` with ``others``, which has the same form. A field that is missing from ``others``
    may have been renamed, so all such fields are grouped under the key None.
    """
    shared = {key.rpartition(":")[0] for key in others}
    groups = defaultdict[str | None, Counter[str]](Counter)
    for key, count in members.items():
        place, _, cls = key.rpartition(":")
        groups[place if place in shared else None][key_of(cls)] += count
    return groups

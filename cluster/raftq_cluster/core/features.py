"""Refuse operations that use a newer log format (``rules.FEATURES``) until the cluster is upgraded to it.

This is checked before an operation is proposed, because a node of the earlier version could not even read it.
"""

from collections.abc import Iterator
from typing import Any

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import OptionalFields
from raftq_cluster.core.outcomes import Refused
from raftq_cluster.core.positions import (
    CHANGE_OPTIONS,
    CHANGE_REASON_CODE,
    DELETE_OPTIONS,
    INSERT_OPTIONAL,
    INSERT_OPTIONS,
    KIND,
)
from raftq_cluster.core.rules import FEATURES, Feature
from raftq_cluster.core.trimming import is_default


def disabled_features(log_format: int) -> list[Feature]:
    """Return the features that are off because they need a newer format than ``log_format``."""
    return [feature for feature in FEATURES if feature.log_format > log_format]


def upgrade_note(features: list[Feature]) -> str:
    """Return the sentence that tells an operator how to enable these features."""
    descriptions = " ".join([feature.description for feature in features])
    return f"off until you run 'raftq cluster upgrade': {descriptions}"


def feature_refusal(operation: op.Operation, log_format: int) -> Refused | None:
    """Return the refusal ``invalid`` if an operation uses a feature that needs a newer log format."""
    if not (disabled := disabled_features(log_format)):
        return None
    names = set(_names_in(operation))
    used = [feature for feature in disabled if not names.isdisjoint(feature.names)]
    return Refused("invalid", upgrade_note(used)) if used else None


def _names_in(operation: Any) -> Iterator[str]:
    """Yield the names by which ``Feature.names`` recognizes that an operation uses a feature.

    These are the operation's class name, and the names of the fields and string values that it uses.

    The operation must be a named tuple, not a plain one.
    """
    yield type(operation).__name__
    inserts, changes = op.inserts_and_changes(operation)
    for insert in inserts:
        yield from _used_fields(OptionalFields, insert[INSERT_OPTIONAL])
        yield from _used_fields(op.InsertOptions, insert[INSERT_OPTIONS])
    for change in changes:
        yield f"Change.reason_code={change[CHANGE_REASON_CODE]}"
        yield from _used_fields(op.ChangeOptions, change[CHANGE_OPTIONS])
    if operation[KIND] == op.MODIFY:
        yield from _used_fields(op.More, operation.more)
        for delete in operation.deletes:
            yield from _used_fields(op.DeleteOptions, delete[DELETE_OPTIONS])
    elif operation[KIND] == op.CONFIGURE:
        yield from _used_fields(op.Configure, operation)
    elif operation[KIND] == op.CHANGE_SETTINGS:
        yield from _used_fields(op.Configure, operation.settings)
        # The line above skips a setting that is being removed, because its value is None. To cover such settings, yield
        # every name in ``operation.fields``.
        for name in operation.fields:
            yield f"Configure.{name}"


def _used_fields(group: Any, values: Any) -> Iterator[str]:
    for name, value in zip(group._fields, values, strict=False):
        if not is_default(value, group._field_defaults.get(name)):
            yield f"{group.__name__}.{name}"
            if isinstance(value, str):
                yield f"{group.__name__}.{name}={value}"

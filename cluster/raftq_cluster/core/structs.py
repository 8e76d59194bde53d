"""The base classes of operations, rows, events and outcomes. msgspec encodes them, and checks them when it decodes."""

from typing import TYPE_CHECKING, Any, ClassVar, Self

from msgspec import Struct


class Frozen(Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """Immutable data with named fields. It must not be part of a reference cycle.

    As with a named tuple, ``_replace`` returns a copy in which some fields have new values.
    """

    if TYPE_CHECKING:

        def _replace(self, **changes: Any) -> Self: ...

    else:
        _replace = Struct.__replace__


class Row(Frozen, frozen=True, array_like=True):
    """A struct that is encoded as an array. No version may add a field to one that is in the log."""


class Options(Frozen, frozen=True, omit_defaults=True):
    """A struct that is encoded as a map of the fields in use. So a new field leaves existing encodings unchanged.

    The exception is the sixteenth field: msgspec 0.23 chooses the map's header by the number of declared fields. So a
    released class with fewer fields must not grow beyond fifteen, or a retried request would get another fingerprint.
    """


class BaseOperation(Row, frozen=True):
    """An operation. Its array begins with its ``tag``, which code reads as ``kind``."""

    kind: ClassVar[int]

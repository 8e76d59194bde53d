"""The versions of the state machine's rules.

Nodes with different releases of raftq can run in one cluster, and must get the same result from the same log. So a
changed rule, a new operation or a new field takes effect only from a certain log entry on. ``State.rules`` is the
version that is in force:

    if state.rules >= 2:  # the new rule
        ...

The same number is the log format (``codec.formats``). An operator raises it with ``raftq cluster upgrade``.

Never change the rules of version 1, or of any released version, because nodes would get different states from the same
log. Raise ``NEWEST`` instead, and describe the change in ``CHANGES``. ``tests/vectors/format_N.zlib`` freezes version N.
"""

from collections.abc import Mapping
from typing import Final

FIRST: Final = 1
NEWEST: Final = 1

CHANGES: Final[Mapping[int, tuple[str, ...]]] = {}
"""What each version after the first adds, worded for operators. ``raftq check`` lists those not yet enabled."""

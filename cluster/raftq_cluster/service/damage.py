"""The warning about damaged values."""

import re
from collections.abc import Sequence
from typing import Final

# The warning about damaged values lists at most this many task ids. The node's log lists every damaged task.
MAX_LISTED_IDS: Final = 5
# Matches the text that ``damage_warning`` returns. Nodes exchange warnings as plain text, so the kind of a warning can
# only be recognized by its wording.
DAMAGE_WARNING: Final = re.compile(r"the values of \d+ task\(s\) are damaged")


def damage_warning(ids: Sequence[str]) -> str:
    """Return the warning that a node publishes while the values of these tasks are damaged."""
    listed = ", ".join(ids[:MAX_LISTED_IDS]) + (", …" if len(ids) > MAX_LISTED_IDS else "")
    return (
        f"the values of {len(ids)} task(s) are damaged: {listed}. No reachable node has a copy, so this node does not"
        ' deliver them; see "A value is damaged" in docs/recovery.md'
    )

"""Keep the pauses of Python's garbage collector short, by collecting its young generations regularly.

Python counts allocations minus deallocations, so it does not collect while old tasks are deleted as fast as new ones
arrive. Its next collection would then scan all new objects at once: 400 ms for a million tasks.
"""

import gc
from typing import Final

MAX_YOUNG_TASKS: Final = 10_000  # collecting after this many new tasks takes about 5 ms


class YoungCollector:
    """Collects after every ``MAX_YOUNG_TASKS`` new tasks. ``inserted`` counts all tasks that were ever inserted."""

    def __init__(self, inserted: int) -> None:
        self._inserted = inserted  # at the last collection

    def consider(self, inserted: int) -> None:
        """Collect if many tasks are new, or if the count has fallen because the state was replaced."""
        if not 0 <= inserted - self._inserted < MAX_YOUNG_TASKS:
            self._inserted = inserted
            gc.collect(1)  # survivors move to the oldest generation, which is rarely scanned

"""The states of a worker process: the phase that it reports, and the health that its supervisor observes. Pure.

``DESIGN.md`` has the table of what each state means for the process and its tasks.
"""

from enum import Enum, IntEnum, auto
from typing import Final


class Phase(IntEnum):
    """How far a worker process is in its life. It can skip a phase, but never returns to one."""

    LOADING = auto()  # it imports the application, and opens its resources
    CLAIMING = auto()
    DRAINING = auto()  # it finishes its tasks, and then exits
    SET_ASIDE = auto()  # the same, because a function is stuck or a suspect is isolated


class Health(Enum):
    """What the supervisor has found at its last check of a worker process."""

    RESPONSIVE = auto()
    BUSY = auto()  # no heartbeat, but its only function is a ``def`` within its timeout
    OVERRUN = auto()  # a known function holds its event loop or its GIL past the timeout
    SILENT = auto()  # no heartbeat, for any other reason
    FROZEN = auto()  # silent for longer than the heartbeat timeout


# A heartbeat is one of these bytes.
LOADING: Final = b"l"
WAITING: Final = b"w"  # it cannot finish loading until a node responds, or a source file changes
CLAIMING: Final = b"c"
IDLE: Final = b"i"  # it has had no task for longer than --max-idle
DRAINING: Final = b"d"
SET_ASIDE: Final = b"a"

_PHASES: Final = {
    CLAIMING: Phase.CLAIMING,
    IDLE: Phase.CLAIMING,
    DRAINING: Phase.DRAINING,
    SET_ASIDE: Phase.SET_ASIDE,
}


def phase_of(heartbeats: bytes) -> Phase:
    """Return the latest phase that any of these heartbeats reports."""
    return max(
        (phase for beat, phase in _PHASES.items() if beat in heartbeats), default=Phase.LOADING
    )

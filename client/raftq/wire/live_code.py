"""The docs in which workers show which code runs. Pure.

They are in ``APP/raftq-functions``, beside the records of functions. ``raftq.jobs.deploys.live_code`` writes them, and
``raftq check`` reads them.
"""

from typing import Final

import msgspec

# The range of the docs' keys. They have a slash, so nodes do not take the docs for functions.
KEY_START: Final = "code/"
KEY_END: Final = "code0"


class Declared(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One declaration: its digest, and the names of its limits. A stub or a shared limit is not ``implemented``."""

    digest: str = ""
    limits: tuple[str, ...] = ()
    implemented: bool = True


class Code(msgspec.Struct, frozen=True, kw_only=True):
    """What some workers declare, by the key of each record. ``worker`` names one of them."""

    declared: dict[str, Declared] = {}
    worker: str = ""

    def competes_with(self, other: "Code") -> bool:
        """Return whether both implement the same function, or disagree about a stub or a shared limit."""
        return any(
            mine.implemented == theirs.implemented and (mine.implemented or mine != theirs)
            for key, mine in self.declared.items()
            if (theirs := other.declared.get(key)) is not None
        )


def code_of(value: bytes | msgspec.Raw) -> Code:
    """Decode the value of a doc. Other programs can write invalid ones, which declare nothing."""
    try:
        return msgspec.json.decode(value, type=Code)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError):
        return Code()

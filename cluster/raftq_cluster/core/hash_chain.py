"""Calculate the applied hash: one number that depends on the effects of all entries up to a log index.

As long as two machines apply the same entries with the same effects, they have the same hash. After the first different
effect, the hashes stay different. So nodes compare everything that they have ever applied by comparing one number,
``State.applied_hash``. Each entry hashes these values, which are cheap to get:

- the previous hash, the entry's index and time, and a checksum of the entry's bytes
- the state of the random number generator, which shows how many numbers the entry has used
- the last insertion number
- how many tasks, idempotency keys and queues there are now, and the total size of values and keys
- which tasks and sets of docs were claimed or changed, in order (``State.touched``)
- the class of each outcome, which differs between a refusal and a success
- how many tasks became claimable, by queue

The hash does not detect a task that is stored with a wrong value, as long as no outcome shows the difference. The
digest of the whole state does (:mod:`raftq_cluster.core.snapshots.digest`).
"""

from collections.abc import Sequence
from hashlib import blake2b
from struct import Struct, pack
from typing import Final, get_args

from raftq_cluster.core.outcomes import ClaimReplayed, Outcome
from raftq_cluster.core.state import State

_BYTES: Final = 8
_MASK: Final = 2 ** (8 * _BYTES) - 1
_CLASSES: Final = (ClaimReplayed, *get_args(Outcome))
_class_number = {cls: number for number, cls in enumerate(_CLASSES)}.__getitem__
_pack_counters = Struct("<13Q").pack


def extend_hash(
    state: State,
    checksum: int,
    outcomes: Sequence[Sequence[Outcome]],
    ready: dict[str, int],
) -> int:
    """Return the applied hash (0 to 2**64 - 1) after the entry that has just been applied, and reset ``state.touched``.

    ``outcomes`` has a list for each segment of the entry (see ``machine``). ``ready`` is ``ApplyResult.ready``.
    This takes about 3 µs per entry and 0.05 µs per operation (``scripts/bench``, core).
    """
    touched, state.touched = state.touched, []
    keys = state.keys
    data = _pack_counters(
        state.applied_hash,
        state.index,
        state.now_ms & _MASK,
        checksum & _MASK,
        state.prng.state & _MASK,
        state.seq,
        len(state.tasks),
        state.value_bytes,
        len(keys),
        keys.size_bytes,
        len(state.queues),
        len(touched),
        len(outcomes),
    )
    if touched:
        data += pack(f"<{len(touched)}Q", *touched)
    hash_ = blake2b(data, digest_size=_BYTES)
    # For each list in ``outcomes``, hash its length and each outcome's class (as one byte). So the hashes differ if one
    # node has refused an operation that succeeded on another.
    for segment in outcomes:
        hash_.update(b"%d:%b" % (len(segment), bytes(map(_class_number, map(type, segment)))))
    for queue in sorted(ready):
        hash_.update(f"{queue}={ready[queue]};".encode())
    return int.from_bytes(hash_.digest(), "little")


def extend_hash_without_effects(previous: int, index: int, checksum: int) -> int:
    """Return the applied hash after an entry that is not for the state machine, such as a membership change."""
    data = pack("<3Q", previous, index, checksum & _MASK)
    return int.from_bytes(blake2b(data, digest_size=_BYTES).digest(), "little")

"""Store which request used an idempotency key, and its outcome.

A key is deleted after ``WINDOW_MS`` of log time, or when the caller confirms that it has the answer. It is never
evicted earlier, because a repeated request would then be done twice. So if the table is full, new tasks are refused.
Existing tasks can still be claimed, renewed and finished, until the table reaches twice its limits.

Each access token has its own keys. So an operation carries a *full key*, "KEY TOKEN", with the token's name; an older
log format has only "KEY". The first token that uses a key has its record stored under "KEY", so that a retry finds it
in either format. Other tokens with the same key have theirs under "KEY TOKEN".

Each token also has a quota (*share*): half of ``KEY_BYTES_MAX`` for new work, and three quarters for other work. A
token with all rights has no quota, and its name begins with ``UNLIMITED``.

Records are grouped into blocks. A snapshot copies only the list of blocks at its start, because copying a million keys
would take too long.
"""

from collections import OrderedDict
from collections.abc import MutableMapping
from typing import Any, Final, NamedTuple

from raftq_cluster.core.operations import UNLIMITED, Operation, is_new_work
from raftq_cluster.core.outcomes import Outcome, Refused, store_full
from raftq_cluster.core.tables.copy_on_write import CopyOnWrite, save_before_change
from raftq_cluster.core.tables.stored_outcomes import (
    REPEATED_CLAIM,
    Fields,
    pack_outcome,
    unpack_outcome,
)

WINDOW_MS: Final = 300_000  # retries come within seconds; five minutes outlast a failover by far
KEYS_MAX: Final = 1_000_000
KEY_BYTES_MAX: Final = 256 * 2**20
# Expired records that one entry deletes at most. This is more than an entry adds; a limit is needed because all records
# can expire at once after an import.
EXPIRED_MAX: Final = 5_000
# Records per block. If a record changes during a snapshot, its whole block is copied, which takes microseconds.
BLOCK_RECORDS: Final = 512

FINGERPRINT_BYTES: Final = (
    8  # the length of a request's fingerprint, which operations call ``mark``
)

_UNLIMITED: Final = ord(UNLIMITED)
_RECORD_BYTES: Final = 300  # estimated memory of a record without its key and outcome
_new: Final = tuple.__new__  # twice as fast as calling a named tuple's class


class IdempotencyRecord(NamedTuple):
    """What is stored for a key."""

    mark: bytes  # the request's fingerprint, followed by the name of its token
    expires_at: int  # log time
    size_bytes: int
    number: int  # identifies the outcome's class; see ``stored_outcomes``
    fields: Fields  # the outcome in compact form

    def outcome(self) -> Outcome:
        """Return the stored outcome. Its rows have no values."""
        return unpack_outcome(self.number, self.fields)


class Block:
    """Records by their keys, the oldest first."""

    __slots__ = ("epoch", "records")

    def __init__(self, epoch: int) -> None:
        self.epoch = epoch  # see ``copy_on_write``
        self.records: dict[str, IdempotencyRecord] = {}

    def saved(self) -> list[tuple[str, IdempotencyRecord]]:
        """Return a copy of the keys and records for a snapshot."""
        return list(self.records.items())


class IdempotencyTable:
    """All keys, the oldest first."""

    __slots__ = ("_block_of", "_blocks", "_bytes_by_token", "_last", "copies", "size_bytes")

    def __init__(self, copies: CopyOnWrite | None = None) -> None:
        self.copies = copies  # for the newest snapshot in progress
        self._block_of: dict[str, Block] = {}
        # Not a plain dict, because getting a dict's first item is slow after many deletions from its front.
        self._blocks: OrderedDict[Block, None] = OrderedDict()
        self._last = self._add_block()
        self.size_bytes = 0
        # Bytes used by each token that has a quota. This also limits its number of keys, because each record counts at
        # least ``_RECORD_BYTES``.
        self._bytes_by_token: dict[bytes, int] = {}

    def __len__(self) -> int:
        return len(self._block_of)

    def get(self, key: str) -> IdempotencyRecord | None:
        block = self._block_of.get(key)
        return None if block is None else block.records[key]

    def find(
        self, full_key: str, fingerprint: bytes
    ) -> tuple[str, bytes, IdempotencyRecord | None]:
        """Look up the record of a request. With an empty ``fingerprint``, only the token's name identifies it.

        Returns:
            the key under which the record is or would be stored, the token's name, and the record or None.
        """
        key, _, token_name = full_key.partition(" ")
        token = token_name.encode()
        # A stored key never has the prefix, so that a retry finds it even if the token's rights have changed.
        if token_name[:1] == UNLIMITED:
            full_key = f"{key} {token_name[1:]}"
        if key not in self._block_of and full_key not in self._block_of:
            return key, token, None  # the common case: a new key
        first = self.get(key)  # the record of the first token that used the key
        if not token:
            return key, token, first
        # Fingerprints differ between tokens, so an equal one also identifies the token. That finds a record whose name
        # does not match: one from the older log format, which has none, or one from before the prefix came or went.
        if first is not None and (
            first.mark[FINGERPRINT_BYTES:] == token or first.mark[:FINGERPRINT_BYTES] == fingerprint
        ):
            return key, token, first
        return full_key, token, self.get(full_key)

    def refusal(self, operation: Operation) -> Refused | None:
        """Return a refusal if there is no room for an operation's key. New work is refused before other work."""
        if len(self) < KEYS_MAX and self.size_bytes < KEY_BYTES_MAX // 2:
            return None  # below all of the limits and shares that follow
        if is_new_work(operation):
            keys_max, bytes_max, share = KEYS_MAX, KEY_BYTES_MAX, KEY_BYTES_MAX // 2
        else:
            keys_max, bytes_max, share = 2 * KEYS_MAX, 2 * KEY_BYTES_MAX, 3 * KEY_BYTES_MAX // 4
        if len(self) >= keys_max:
            return store_full("keys_held_max", keys_max)
        if self.size_bytes >= bytes_max:
            return store_full("key_bytes_held_max", bytes_max)
        full_key: str = operation[1]  # type: ignore[assignment,misc] # only operations with a key get here
        _, _, token_name = full_key.partition(" ")
        if self._bytes_by_token.get(token_name.encode(), 0) >= share:
            advice = f", and the share of one token {share}"
            return store_full("key_bytes_held_max", KEY_BYTES_MAX, advice)
        return None

    def add(
        self, key: str, mark: bytes, now_ms: int, outcome: Outcome, drops_texts: bool = True
    ) -> None:
        """Store the outcome for a new key. For ``mark``, see the record; for ``drops_texts``, :func:`pack_outcome`."""
        number, fields, size_bytes = pack_outcome(outcome, drops_texts)
        size_bytes += _RECORD_BYTES + len(key)
        record = (mark, now_ms + WINDOW_MS, size_bytes, number, fields)
        self.restore(key, _new(IdempotencyRecord, record))

    def restore(self, key: str, record: IdempotencyRecord) -> None:
        """Append a record as the newest one. Records from a snapshot must be added in their original order."""
        block = self._last
        if len(block.records) >= BLOCK_RECORDS:
            block = self._last = self._add_block()
        save_before_change(self.copies, block)
        block.records[key] = record
        self._block_of[key] = block
        self.size_bytes += record.size_bytes
        has_share = (
            len(record.mark) > FINGERPRINT_BYTES and record.mark[FINGERPRINT_BYTES] != _UNLIMITED
        )
        if has_share:
            token = record.mark[FINGERPRINT_BYTES:]
            self._bytes_by_token[token] = self._bytes_by_token.get(token, 0) + record.size_bytes

    def note_repeated(self, key: str) -> None:
        """Mark a claim as repeated, so that ``Withdraw`` does not release its tasks."""
        block = self._block_of[key]
        save_before_change(self.copies, block)
        block.records[key] = block.records[key]._replace(number=REPEATED_CLAIM)

    def forget(self, key: str) -> None:
        block = self._block_of.pop(key, None)
        if block is None:
            return
        save_before_change(self.copies, block)
        record = block.records.pop(key)
        self.size_bytes -= record.size_bytes
        has_share = (
            len(record.mark) > FINGERPRINT_BYTES and record.mark[FINGERPRINT_BYTES] != _UNLIMITED
        )
        if has_share:
            token = record.mark[FINGERPRINT_BYTES:]
            self._bytes_by_token[token] -= record.size_bytes
            if not self._bytes_by_token[token]:
                del self._bytes_by_token[token]
        if not block.records and block is not self._last:
            del self._blocks[block]

    def forget_own(self, full_key: str) -> None:
        """Delete the record of "KEY TOKEN" if it belongs to that token."""
        key, token, record = self.find(full_key, b"")
        if record is not None and record.mark[FINGERPRINT_BYTES:] == token:
            self.forget(key)

    def forget_refusals(self) -> None:
        """Delete the records of refused requests, which changed nothing, so that an import finds the store empty.

        Only the oldest blocks are searched, to limit the work of one log entry.
        """
        oldest = list(self._blocks)[: EXPIRED_MAX // BLOCK_RECORDS]
        for key, record in [item for block in oldest for item in block.records.items()]:
            if type(record.outcome()) is Refused:
                self.forget(key)

    def expire(self, now_ms: int) -> None:
        """Delete up to ``EXPIRED_MAX`` expired records from the front of the table.

        A record that was imported from a store whose clock was ahead can expire far in the future, and would block all
        records behind it. Such a record is moved to the back, and expires ``WINDOW_MS`` from now.
        """
        latest = now_ms + WINDOW_MS
        for _ in range(EXPIRED_MAX):
            records = next(iter(self._blocks)).records
            key = next(iter(records), None)
            if key is None:
                return
            record = records[key]
            if now_ms < record.expires_at <= latest:
                return
            self.forget(key)
            if record.expires_at > latest:
                self.restore(key, record._replace(expires_at=latest))

    def tables(self) -> list[MutableMapping[Any, Any]]:
        """Return dicts that hold all data, so that a caller that drops this table can free the data item by item.

        Each block is wrapped in a dict of its own, so that one step of ``free_in_steps`` frees only one block.
        """
        return [self._block_of, *[{block: None} for block in self._blocks]]

    def free_memory(self) -> None:
        """Free all records in small steps. The table is unusable afterwards."""
        while self._block_of:
            self._block_of.popitem()
        while self._blocks:
            self._blocks.popitem()

    def blocks(self) -> list[Block]:
        """Return all blocks, the oldest first."""
        return list(self._blocks)

    def _add_block(self) -> Block:
        block = Block(0 if self.copies is None else self.copies.epoch)
        self._blocks[block] = None
        return block

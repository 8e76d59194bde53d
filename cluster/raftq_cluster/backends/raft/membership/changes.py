"""Ask the leader to change the members, to transfer its leadership, or to upgrade the log format.

Any node can ask. The leader appends the change if ``consensus.configuration`` allows it, and the change is done when
its entry is committed. The leader promotes new members by itself, one at a time, when they have caught up.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final, Literal, NamedTuple

import msgspec

from raftq_cluster.backends.lasting_failure import LastingFailure
from raftq_cluster.backends.raft.consensus import configuration
from raftq_cluster.backends.raft.consensus.configuration import (
    Add,
    Ban,
    Change,
    ChangeRefused,
    Promote,
    Remove,
    Unban,
    UpdateAddress,
)
from raftq_cluster.backends.raft.engine.api import ConfigChangeRefusedError
from raftq_cluster.backends.raft.engine.engine import Engine
from raftq_cluster.backends.raft.engine.rpc import PeerRpc, RpcError
from raftq_cluster.backends.raft.log_entries import Member, config_command
from raftq_cluster.backends.raft.membership.format_upgrade import FormatUpgrade
from raftq_cluster.backends.raft.membership.peer_check import old_version_message
from raftq_cluster.background import start_task
from raftq_cluster.core.rules import FIRST

_log: Final = logging.getLogger(__name__)

# How long a change may wait for a leader, for the previous change and for its commit. It is less than the ten seconds
# that the operator's command waits.
CHANGE_S: Final = 7.0
# The leader's time limit for a change that another node has forwarded. It is shorter than ``CHANGE_S``, so that the
# reply arrives before that node gives up.
_FORWARDED_CHANGE_S: Final = CHANGE_S / 2
# The time limit for this node to apply an upgrade of the log format, counted from the leader's confirmation.
_APPLY_FORMAT_S: Final = CHANGE_S / 2
_POLL_S: Final = 0.05
_RPC_NAME: Final = "change members"
_BY_NAME: Final[dict[str, Callable[[str], Change]]] = {
    "promote": Promote,
    "remove": Remove,
    "ban": Ban,
    "unban": Unban,
}


class ChangeRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A change, as sent to the leader by the node that received the operator's command."""

    # The kind of change: "add", "correct" (a member's address), "promote", "remove", "ban", "unban", "transfer" (the
    # leadership) or "upgrade" (the log format).
    what: str
    id: str = ""  # the node that the change is about
    # The node's HOST:PORT. Only "add" and "correct" use it.
    peer: str = ""
    data_dir_id: str = ""
    is_joining: bool = True  # for "add": promote the new member once it has caught up
    reads: int = FIRST  # for "add": the highest log format that the new member can read


class _Appended(NamedTuple):
    """A change is in the leader's log, and not committed yet."""

    log_index: int


class _AlreadyDone:
    """A change needs no log entry, because the committed member list has it already."""


class MembershipChanges:
    """Sends changes to the leader, and executes them if this node is the leader.

    ``member`` describes this node. ``refusal_to_grow`` says why it must stay the only member; "" if it need not.
    """

    def __init__(
        self,
        engine: Engine,
        rpc: PeerRpc,
        upgrade: FormatUpgrade,
        member: Member,
        monotonic: Callable[[], float],
        refusal_to_grow: str = "",
    ) -> None:
        self.failure = LastingFailure("the new address of this node is not known yet")
        self.join_failure = LastingFailure("a new node cannot join")
        self._engine = engine
        self._rpc = rpc
        self._upgrade = upgrade
        self._member = member
        self._monotonic = monotonic
        self._refusal_to_grow = refusal_to_grow
        self._decode = msgspec.msgpack.Decoder(ChangeRequest).decode
        self._address_update: asyncio.Task[None] | None = None
        self._commit_at_last_tick: int | None = None  # None if this node did not lead then
        rpc.serve(_RPC_NAME, self._on_request)

    def close(self) -> None:
        """Cancel a running address correction."""
        if self._address_update is not None:
            self._address_update.cancel()

    # --- once a second ------------------------------------------------------------------------

    def tick(self) -> None:
        """Correct this node's address in the member list, and on the leader promote learners that have caught up."""
        if self._engine.is_established_leader:
            self._append_automatic_change()
            self._commit_at_last_tick = self._engine.raft.commit_index
        else:
            self._report_new_address()
            self._commit_at_last_tick = None

    def _append_automatic_change(self) -> None:
        if self._engine.config_index > self._engine.raft.commit_index:
            return  # the previous change is not committed yet
        for change in self._automatic_changes():
            if isinstance(self._try_append(change), _Appended):
                return  # members change one at a time

    def _report_new_address(self) -> None:
        """Ask the leader to correct this node's address in the member list, if the address has changed."""
        may_ask = self._engine.consensus.leader and self._address_update is None
        if may_ask and self._is_address_outdated():
            request = ChangeRequest(
                what="correct",
                id=self._member.id,
                peer=self._member.peer,
                data_dir_id=self._member.data_dir_id,
            )
            self._address_update = start_task(
                self._send_address_update(request), name="raft member address"
            )

    async def _send_address_update(self, request: ChangeRequest) -> None:
        try:
            await self._send_to_leader(request)
        except RpcError as error:
            self.failure.note(error.detail)
        else:
            self.failure.clear()
        finally:
            self._address_update = None

    def _is_address_outdated(self) -> bool:
        """Return whether the member list has a wrong address for this node. A single node needs no address."""
        members = self._engine.members
        address = self._member.peer
        if len(members) <= 1 or not address:
            return False
        listed = configuration.find(members, self._member.id)
        return listed is not None and listed.peer != address

    def _automatic_changes(self) -> list[Change]:
        changes: list[Change] = []
        if self._is_address_outdated():
            changes.append(
                UpdateAddress(self._member.id, self._member.peer, self._member.data_dir_id)
            )
        changes += [Promote(member.id) for member in self._engine.members if member.is_joining]
        return changes

    # --- requested changes --------------------------------------------------------------------

    async def add(self, member: Member, max_format: int) -> None:
        """Add a node as a learner. ``max_format`` is the highest log format that it reads. Raises ``RpcError``.

        If ``member.is_joining`` is set, the leader promotes the node once it has caught up.
        """
        if self._refusal_to_grow:  # retryable, so that a joining node waits for this node's restart
            self.join_failure.note(self._refusal_to_grow)
            raise RpcError("change_refused", self._refusal_to_grow, is_retryable=True)
        # Refuse a node that any shard has banned. All shards share one certificate authority, so the banned node's
        # certificate would be accepted in this shard too.
        if self._engine.is_banned(member.id):
            raise RpcError("change_refused", f"node {member.id} is banned from all shards")
        request = ChangeRequest(
            what="add",
            id=member.id,
            peer=member.peer,
            data_dir_id=member.data_dir_id,
            is_joining=member.is_joining,
            reads=max_format,
        )
        await self._send_to_leader(request)

    async def request_change(
        self, what: Literal["promote", "remove", "ban", "unban", "transfer"], node_id: str
    ) -> None:
        """Request a change that needs only a node id. Raises ``RpcError``.

        ``transfer`` moves the leadership to that node; "" leaves the choice to the leader.
        """
        await self._send_to_leader(ChangeRequest(what=what, id=node_id))

    async def raise_format(self) -> None:
        """Upgrade the log to the newest format, and wait until this node has applied that. Raises ``RpcError``."""
        target = self._upgrade.checked_target()
        await self._send_to_leader(ChangeRequest(what="upgrade"))
        await self._wait_for_format(target, self._monotonic() + _APPLY_FORMAT_S)

    async def _wait_for_format(self, log_format: int, deadline_s: float) -> None:
        while self._engine.applied_format < log_format:
            if self._monotonic() >= deadline_s:
                raise RpcError(
                    "outcome_unknown", "the change was logged, but is not known to be committed"
                )
            await asyncio.sleep(_POLL_S)

    async def _send_to_leader(self, request: ChangeRequest) -> None:
        """Have the current leader execute a request. Retry for up to ``CHANGE_S`` while no leader is available."""
        deadline_s = self._monotonic() + CHANGE_S
        last_error = RpcError("unavailable", "no leader is known")
        while self._monotonic() < deadline_s:
            leader = self._engine.consensus.leader
            try:
                if self._engine.is_established_leader:
                    await self._execute(request, deadline_s)
                    return
                if leader and leader != self._member.id:
                    body = msgspec.msgpack.encode(request)
                    await self._rpc.ask(
                        leader, _RPC_NAME, body, timeout_s=deadline_s - self._monotonic()
                    )
                    return
            except RpcError as error:
                if error.code != "unavailable":
                    raise
                last_error = error
            await asyncio.sleep(_POLL_S)
        raise last_error

    async def _on_request(self, _peer: str, body: bytes) -> bytes:
        try:
            request = self._decode(body)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise RpcError("invalid", f"the change request cannot be read: {error}") from None
        if not self._engine.is_established_leader:
            raise RpcError("unavailable", "this node is not the leader")
        await self._execute(request, self._monotonic() + _FORWARDED_CHANGE_S)
        return b""

    async def _execute(self, request: ChangeRequest, deadline_s: float) -> None:
        """Execute a request on the leader."""
        if request.what == "transfer":
            await self._transfer(request.id, deadline_s)
        elif request.what == "upgrade":
            target = self._upgrade.checked_target()
            self._upgrade.propose(target)
            await self._wait_for_format(target, deadline_s)
        elif request.what in {"remove", "ban"} and request.id == self._member.id:
            # A leader cannot remove itself. Transfer leadership, so that the retry reaches the next leader. That one
            # takes all connected voters for live at first, so check here whether one is lost.
            members, view = self._engine.members, self._cluster_view()
            refusal = configuration.check_removal(members, request.id, view)
            if refusal is not None and request.what == "remove":
                raise RpcError(refusal.code, refusal.detail, is_retryable=refusal.is_retryable)
            await self._transfer("", deadline_s)
            raise RpcError("unavailable", "the leadership has moved")
        else:
            await self._change_members(request, deadline_s)

    async def _change_members(self, request: ChangeRequest, deadline_s: float) -> None:
        """Append a change and wait for its commit. Retry until ``deadline_s`` while the change is not possible yet."""
        change = _change_of(request)
        while True:
            # Check at each attempt, because the log format can be raised while this change waits.
            if request.what == "add" and request.reads < self._engine.log_format:
                detail = old_version_message(request.id, request.reads, self._engine.log_format)
                raise RpcError("change_refused", detail)
            result = self._try_append(change)
            if isinstance(result, _AlreadyDone):
                return
            if isinstance(result, _Appended):
                await self._wait_for_commit(result.log_index, deadline_s)
                return
            # A deposed leader gives up, so that ``_send_to_leader`` has time left to ask the next one.
            may_retry = result.code == "unavailable" and self._engine.is_established_leader
            if not may_retry or self._monotonic() >= deadline_s:
                raise RpcError(result.code, result.detail, is_retryable=result.is_retryable)
            await asyncio.sleep(_POLL_S)

    def _try_append(self, change: Change) -> _Appended | _AlreadyDone | ChangeRefused:
        """Append the member list that results from a change, if the change is needed and is safe now."""
        engine = self._engine
        current = engine.consensus.member_lists[-1].listed
        proposed = configuration.apply_change(current, change)
        if isinstance(proposed, ChangeRefused):
            return proposed
        # If the member list already has this change, report it as done, but only once it is committed. Until then,
        # ``check_change`` below refuses it as ``unavailable``.
        if proposed == current and not self._is_uncommitted(change):
            return _AlreadyDone()
        refusal = configuration.check_change(current, proposed, self._cluster_view())
        if refusal is not None:
            return refusal
        try:
            index = engine.append_config(config_command(proposed))
        except ConfigChangeRefusedError as error:
            return ChangeRefused("unavailable", str(error))
        _log.info("members: %s, as entry %d", change, index)
        return _Appended(index)

    def _is_uncommitted(self, change: Change) -> bool:
        """Return whether a change is only in the uncommitted member list, which the next leader may overwrite."""
        engine = self._engine
        if engine.config_index <= engine.raft.commit_index:
            return False
        previous_list = engine.consensus.member_lists[-2].listed
        return configuration.apply_change(previous_list, change) != previous_list

    def _cluster_view(self) -> configuration.ClusterView:
        engine = self._engine
        consensus = self._engine.consensus
        others = consensus.peers()
        commit = engine.raft.commit_index
        # Under steady writes, a distant node never has the newest entry. It need only keep up (thesis, 4.2.1).
        recent_commit = self._commit_at_last_tick or commit
        return configuration.ClusterView(
            me=self._member.id,
            is_leader=engine.is_established_leader,
            is_config_committed=engine.config_index <= commit,
            live=frozenset(other for other in others if consensus.is_recently_active(other)),
            caught_up=frozenset(
                other for other in others if consensus.match_index(other) >= recent_commit
            ),
        )

    async def _wait_for_commit(self, index: int, deadline_s: float) -> None:
        """Wait until this node has committed the entry that it appended at ``index``.

        Raise ``RpcError`` at the deadline, or if the term changes first, because a new leader may overwrite the entry.
        """
        engine = self._engine
        term = engine.raft.term
        while engine.raft.commit_index < index or not engine.consensus.keeps_own_entry(index, term):
            if engine.raft.term != term or self._monotonic() >= deadline_s:
                raise RpcError(
                    "outcome_unknown", "the change was logged, but is not known to be committed"
                )
            await asyncio.sleep(_POLL_S)

    async def _transfer(self, transferee: str, deadline_s: float) -> None:
        """Transfer leadership and wait for the new leader. If ``transferee`` is "", this node chooses a voter."""
        engine = self._engine
        consensus = engine.consensus
        if transferee == self._member.id:
            return
        if transferee and transferee not in consensus.voters:
            raise RpcError("member_not_found", f"node {transferee} is not a voter of this cluster")
        if len(consensus.voters) == 1:
            detail = f"node {self._member.id} is the only node that votes: add another one first"
            raise RpcError("change_refused", detail)
        transferee = transferee or consensus.best_transferee()
        if not transferee or not consensus.is_recently_active(transferee):
            detail = f"node {transferee} cannot" if transferee else "no other node can"
            raise RpcError("unavailable", f"{detail} take over now")
        engine.transfer.begin(transferee)
        while consensus.is_leader or not consensus.leader:  # until any other node is the leader
            has_given_up = consensus.is_leader and not engine.transfer.transferee
            if has_given_up or self._monotonic() >= deadline_s:
                raise RpcError("unavailable", f"node {transferee} did not take over in time")
            await asyncio.sleep(_POLL_S)


def _change_of(request: ChangeRequest) -> Change:
    if request.what == "add":
        return Add(
            Member(
                request.id,
                request.peer,
                voter=False,
                data_dir_id=request.data_dir_id,
                is_joining=request.is_joining,
            )
        )
    if request.what == "correct":
        return UpdateAddress(request.id, request.peer, request.data_dir_id)
    change = _BY_NAME.get(request.what)
    if change is None:
        raise RpcError(
            "invalid", f"change requests of kind {request.what!r} are not known to this node"
        )
    return change(request.id)

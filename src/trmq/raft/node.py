"""`Node`: the shell that runs a `Raft` in Trio. A controller uses it to replicate its state.

It saves the vote and the log in a `Journal`, exchanges messages through `Peers`, and applies the committed entries to a `StateMachine`.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from contextlib import closing
from typing import Protocol

import attrs
import trio

from trmq.credentials import Credentials
from trmq.errors import ConfigError, TrmqError
from trmq.host import Host
from trmq.runtime.signals import Broadcast, Signal

from .core import Change, Raft, Ready
from .election import Timeouts
from .entries import Append, Install, RaftMessage
from .followers import NEVER
from .group import Group
from .journal import Journal
from .membership import objection
from .messages import HeartbeatAnswer, VoteAnswer, VoteRequest
from .peers import LIST_MAX, Peers

log = logging.getLogger("trmq.raft")

COMPACT_AFTER = 1000
"""Applied entries that are kept before a snapshot replaces them."""
JOIN_TIMEOUTS = 2
"""After a change of the members, the leader waits up to this many election timeouts until all can vote."""

# The disk is *slow* if a recent write took longer than the time between two heartbeats.
RECENT_WRITES = 8
"""Only this many of the last writes count as recent."""
RECENT_S = 120.0
"""A write counts as recent for this long after its end."""

SLOW_WRITE_TIMEOUTS_MAX = 5
"""A slow write counts as at most this many election timeouts."""
HANG_FACTOR = 3
"""A write hangs if it takes this many times as long as the slowest recent one."""


class NotLeader(TrmqError):
    """This member does not lead, or has stopped leading. An entry that it has proposed may still be committed."""

    definite = False


class CannotVoteYet(TrmqError):
    """A list of members is committed, but one of them takes no part in elections yet."""

    definite = False


class StateMachine(Protocol):
    """The replicated state. `apply` gets the data of each committed entry. `dump` makes a snapshot, and `restore` loads one."""

    def apply(self, data: bytes) -> None: ...
    def dump(self) -> bytes: ...
    def restore(self, data: bytes) -> None: ...

    def check(self, data: bytes, *, is_snapshot: bool) -> None:
        """Raises `ValueError` if `apply`, or for a snapshot `restore`, could not read the data."""


class Node:
    """One running member of a Raft group. Make it with `open`, and keep `run` running.

    The server that has the member's port must give Raft's requests and all closed connections to `peers`.
    """

    def __init__(
        self,
        host: Host,
        nursery: trio.Nursery,
        group: Group,
        raft: Raft,
        journal: Journal,
        machine: StateMachine,
        credentials: Credentials | None,
    ) -> None:
        self.raft = raft
        self.group = group
        """The group as it is configured. `peers.group` has the present members."""
        election_s = raft.election.timeouts.election
        self.peers = Peers(host, nursery, group, self._on_message, self._on_lost, RaftMessage, credentials, election_s, self._check)
        self.peers.on_members_list = self._correct_addresses
        self._nursery = nursery
        self._journal = journal
        self._writes: deque[tuple[float, float]] = deque(maxlen=RECENT_WRITES)  # when each began and ended
        self._machine = machine
        self._work = Signal()
        """Wakes `run`."""
        self._changed = Broadcast()
        """Wakes the tasks in `until`, after each pass of `run`."""
        self._said = ""
        """The state that `_report` has logged last."""
        self._known_to_operator = group
        """The group as it is configured, or else as the last warning about a changed list has named it."""
        self._eligible_at: dict[str, float] = {}
        """By follower: when it last answered a heartbeat and said that it could take over."""
        self._started = trio.current_time()
        self._members: tuple[str, ...] | None = None
        """The list from the log that `peers` uses. None while no list of the log counts."""
        self._use_members()

    @classmethod
    async def open(
        cls,
        host: Host,
        nursery: trio.Nursery,
        group: Group,
        path: str,
        machine: StateMachine,
        timeouts: Timeouts,
        credentials: Credentials | None = None,
    ) -> Node:
        """Make a member from the journal at `path`. Raises `StoreMismatch`."""
        journal = Journal(host.disk, path, group)
        saved = await journal.load()
        raft = Raft(group.me, members=journal.first.addresses, saved=saved, dice=host.random, now=trio.current_time(), timeouts=timeouts)
        return cls(host, nursery, group, raft, journal, machine, credentials)

    async def run(self, on_change: Callable[[], None]) -> None:
        """Save, send and apply the work of `raft`, until cancelled.

        `on_change` is called after each pass of the loop. Raises `DiskFull` or `DiskFailed`.
        """
        with closing(self._journal):
            while True:
                self.raft.tick(trio.current_time())
                if self._slow_write_s:
                    # Heartbeats and their answers need no write. Behind a slow one, they might come too late to prevent an election.
                    self.peers.send(self.raft.election.take_heartbeats())
                ready = self.raft.ready()
                if ready.change is not None:
                    await self._save(ready.change)
                    self._extend_vote(ready)
                self._finish(ready)
                self._report()
                on_change()
                self._changed.notify_all()
                # After a write or an applied entry there may be more work at once, such as a new commit. So only an idle pass waits.
                if ready.change is None and not ready.committed:
                    with trio.move_on_at(self.raft.election.deadline):
                        await self._work.wait()

    def propose(self, data: bytes) -> int:
        """Append an entry and return its index. Raises `NotLeader`."""
        index = self.raft.propose(data)
        if index is None:
            raise NotLeader
        self._work.set()
        return index

    async def settle(self) -> None:
        """Wait until the state machine has every entry of the log. That holds until the caller's next checkpoint. Raises `NotLeader`."""
        await self._lead_until(lambda: self.raft.settled)

    async def applied(self, index: int) -> None:
        """Wait until the state machine has the entry at `index`, which the caller has just proposed. Raises `NotLeader`."""
        await self._lead_until(lambda: self.raft.applied >= index)

    async def confirm(self) -> None:
        """Wait until a majority has confirmed that this member led at the time of the call. Raises `NotLeader`."""
        if not self.raft.leading:
            raise NotLeader
        beat = self.raft.election.confirm(trio.current_time())
        self._work.set()
        await self._lead_until(lambda: self.raft.election.confirmed >= beat)

    async def change_members(self, peers: str) -> None:
        """Commit this list of members. It may be the present one. Unless it removes a member, wait until all members can vote.

        Raises `ConfigError` (nothing has changed), `CannotVoteYet` or `NotLeader`.
        """
        wanted = await self._permitted(peers)
        for member in wanted.addresses.keys() - self.peers.group.addresses.keys():
            await self._wait_for_new_member(wanted, member)
            await self._permitted(peers)  # the group may have changed during the probe
        before = self.peers.group.addresses
        if wanted.addresses == before:
            await self.confirm()
        elif (index := self.raft.change_members(map(wanted.entry, wanted.addresses))) is None:
            raise NotLeader
        else:
            self._work.set()
            await self.applied(index)
        if len(wanted.addresses) >= len(before):
            await self._all_can_vote()

    async def _permitted(self, peers: str) -> Group:
        """Check that the group may change to the list `peers`, and return the group with that list.

        The check holds until the caller's next checkpoint. Raises `ConfigError` or `NotLeader`.
        """
        await self.settle()
        group = self.peers.group
        if len(peers) > LIST_MAX:
            raise ConfigError(f"the list of controller nodes has {len(peers)} characters: it may have at most {LIST_MAX}")
        wanted = group.with_peers(peers)
        if wanted.addresses == group.addresses:
            return wanted
        if group.me not in wanted.addresses:
            raise ConfigError(
                f"{group.me} is the leader, so it cannot be removed: restart it, so that another member takes over, and repeat the command"
            )
        # `objection` is told that a new member runs with this list. `_wait_for_new_member` finds out whether that is true.
        applicant = next(((member, wanted.peers) for member in wanted.addresses if member not in group.addresses), None)
        if problem := objection(group, wanted, self.raft.election.answering(trio.current_time()), applicant):
            raise ConfigError(problem)
        return wanted

    async def _wait_for_new_member(self, wanted: Group, member: str) -> None:
        """Probe a member that is to be added, until it can vote. Raises `ConfigError` if it still cannot after an election timeout.

        The member may have just started, and no message reports the end of its survey.
        """
        timeouts = self.raft.election.timeouts
        deadline = trio.current_time() + timeouts.election
        while problem := await self.peers.probe(wanted, member):
            if trio.current_time() >= deadline:
                raise ConfigError(problem)
            await trio.sleep(timeouts.heartbeat)

    async def _all_can_vote(self) -> None:
        """Wait until each follower has reported that it could take over. Raises `CannotVoteYet` after `JOIN_TIMEOUTS`, or `NotLeader`.

        Until a new or wiped member has the log, it votes only for a log that has reached its floor.
        """
        election = self.raft.election
        since = trio.current_time()

        def missing() -> list[str]:
            return [one for one in election.members if one != election.me and self._eligible_at.get(one, NEVER) < since]

        with trio.move_on_after(JOIN_TIMEOUTS * election.timeouts.election):
            await self._lead_until(lambda: not missing())
        if names := ", ".join(missing()):
            raise CannotVoteYet(
                f"the new list of controller nodes is in effect, but {names} cannot vote yet, so stop no node: a new node must first hear "
                "from all others, and its log output names those that it waits for; repeat the command until it succeeds, or remove that "
                "node"
            )

    async def resign(self) -> None:
        """Before an orderly stop: hand the leadership over. Takes at most one election timeout."""
        election = self.raft.election
        election.resign(trio.current_time())
        self._work.set()
        with trio.move_on_after(election.timeouts.election):
            await self.until(lambda: not self.raft.leading)

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until `condition` holds. It is checked after each pass of `run`."""
        while not condition():
            await self._changed.wait()

    async def _lead_until(self, condition: Callable[[], bool]) -> None:
        """Wait until `condition` holds. Raises `NotLeader` if this member does not lead, or leaves the present term meanwhile."""
        term = self.raft.election.term

        def deposed() -> bool:
            return not self.raft.leading or self.raft.election.term != term

        await self.until(lambda: deposed() or condition())
        if deposed():
            raise NotLeader

    @property
    def _slow_write_s(self) -> float:
        """The time of the slowest recent write. 0 unless the disk is slow."""
        since = trio.current_time() - RECENT_S
        timeouts = self.raft.election.timeouts
        slowest = max((ended - began for began, ended in self._writes if ended > since), default=0.0)
        return min(slowest, SLOW_WRITE_TIMEOUTS_MAX * timeouts.election) if slowest > timeouts.heartbeat else 0.0

    async def _save(self, change: Change) -> None:
        """Write a change to the journal, and note how long that takes.

        A member is silent while it writes, so a leader whose disk hangs or turns slow is replaced. But the successor's disk may be slow
        too. So on a disk that is known to be slow, heartbeats go on until the write hangs.
        """
        began = trio.current_time()
        writing = trio.CancelScope(deadline=began + HANG_FACTOR * self._slow_write_s)
        if self._slow_write_s:
            self._nursery.start_soon(self._keep_beating, writing)
        try:
            await self._journal.save(change)
        finally:
            writing.cancel()
        self._writes.append((began, trio.current_time()))

    async def _keep_beating(self, writing: trio.CancelScope) -> None:
        """Send heartbeats and their answers while `run` waits for a write. `writing` ends this when the write ends or hangs."""
        election = self.raft.election
        with writing:
            while True:
                await trio.sleep(election.timeouts.heartbeat)
                if self.raft.leading:
                    self.raft.tick(trio.current_time())
                self.peers.send(election.take_heartbeats())

    def _extend_vote(self, ready: Ready) -> None:
        """On a slow disk, put off the next campaign if `ready` asks for a vote or answers such a request.

        A vote takes two writes, the candidate's and then the voter's. A new campaign during that time would undo it.
        """
        election = self.raft.election
        if election.leader is None and any(isinstance(message, VoteRequest | VoteAnswer) for message in ready.messages):
            election.deadline += 2 * self._slow_write_s

    def _finish(self, ready: Ready) -> None:
        """Do the rest of `ready` when its change is durable: send its messages, update the state machine, and compact a long log."""
        self._use_members()
        self.peers.send(ready.messages)
        if ready.restore is not None:
            self._machine.restore(ready.restore.data)
        for entry in ready.committed:
            if entry.data:
                self._machine.apply(entry.data)
        self.raft.advance(ready)
        if self.raft.applied - self.raft.log.snapshot.index >= COMPACT_AFTER:
            self.raft.compact(self._machine.dump())

    def _use_members(self) -> None:
        """Give `peers` the present list of members. A list in the log replaces the configured one.

        A warning asks the operator to update the configuration, but only after the list's commit.
        """
        # A new member may have copied only a list from before its addition. The leader would ignore answers that name that list.
        members = self.raft.changed_members if self.group.me in self.raft.election.members else None
        if members != self._members:
            self._members = members
            self.peers.use(self._group_with(members), changed=members is not None)
        self.peers.undecided = members is not None and self.raft.change_is_open
        if self.peers.undecided:
            return
        group = self.peers.group
        self._journal.committed = group
        for removed in self._journal.added_again.keys() - group.addresses.keys():
            del self._journal.added_again[removed]
        if group.addresses != self._known_to_operator.addresses:
            self._known_to_operator = group
            log.warning("the members of %s have changed: set %sPeers=%s in the configuration", group.name, group.keys, group.peers)

    def _correct_addresses(self, sender: str, senders_list: str) -> None:
        """Replace an outdated address from the configuration by the saved one, if the member `sender` uses that one too.

        Example: n2 was removed, and added again at another address, but nobody has updated this node's file. The saved address alone
        cannot prove that, because the operator may have moved n2 back. Neither can n2: its former machine may have started again.
        """
        journal = self._journal
        for member, address in list(journal.added_again.items()):
            corrected = attrs.evolve(journal.committed, addresses=journal.committed.addresses | {member: address})
            if member not in (self.group.me, sender) and corrected.entry(member) in senders_list.split(";"):
                del journal.added_again[member]
                journal.committed = corrected
                self.peers.use(self._group_with(self._members), changed=self._members is not None)

    def _group_with(self, members: tuple[str, ...] | None) -> Group:
        """Return the group with this list from the log, or for None the group that counts without such a list.

        The log gives the address only of a new member. The others keep theirs, because all may have moved since that entry.
        """
        if members is not None:
            return self.group.with_peers(";".join(members)).with_addresses_of(self._journal.committed)
        # The only change of the list was undone. The configuration may have the list of that change, which the other members ignore.
        if self.raft.changed_members is None:
            return self._journal.first
        return self.group

    def _report(self) -> None:
        """Log which leader this member knows, or whose answers a blank member awaits, whenever that changes."""
        election = self.raft.election
        if election.blank:
            waited = trio.current_time() - self._started > election.timeouts.election
            text = f"has no saved state, and waits until it has heard from {', '.join(election.awaited)}" if waited else ""
        else:
            text = f"knows {election.leader} as the leader of term {election.term}" if election.leader else "knows no leader"
        if text != self._said:
            self._said = text
            log.info("%s of %s %s", self.group.me, self.group.name, text)

    def _check(self, message: RaftMessage) -> None:
        """Check the content of a message before `raft` gets it.

        Raises `ValueError` for an entry or a snapshot that cannot be read. In the journal, it would stop this member at each start.
        """
        if isinstance(message, Install):
            self._machine.check(message.snapshot.data, is_snapshot=True)
            self._check_members(message.snapshot.members)
        elif isinstance(message, Append):
            for entry in message.entries:
                if entry.data:
                    self._machine.check(entry.data, is_snapshot=False)
                self._check_members(entry.members)

    def _check_members(self, members: tuple[str, ...] | None) -> None:
        if members is None:
            return
        peers = ";".join(members)
        if len(peers) > 2 * LIST_MAX:  # a permitted list may grow when it is normalized
            raise ValueError("its list of members is too long")
        try:
            self.group.with_peers(peers)
        except ConfigError:
            raise ValueError("it has an invalid list of members") from None

    def _on_message(self, message: RaftMessage) -> None:
        if isinstance(message, HeartbeatAnswer) and message.eligible and message.sender in self.raft.election.members:
            self._eligible_at[message.sender] = trio.current_time()
        self.raft.step(message, trio.current_time())
        self._work.set()

    def _on_lost(self, member: str) -> None:
        self.raft.election.peer_lost(member, trio.current_time())
        self._work.set()

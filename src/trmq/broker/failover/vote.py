"""The group's own vote (`enableDLegerCommitLog`): Raft, with the term as the epoch and the log offset as the index.

`trmq.raft` elects. The entries are the records of the ordinary commit log, and the HA port replicates them.

Source: ref:ha#7; ref:design#D7. It has DLedger's keys, but neither its files nor its protocol.
"""

from __future__ import annotations

import logging
import re

import msgspec
import trio

from trmq.broker.state import BrokerState
from trmq.errors import ConfigError, DiskFull
from trmq.raft.election import Election, Role
from trmq.raft.group import Group, parse_group
from trmq.raft.messages import ElectionMessage, Heartbeat, Message, Position, Vote
from trmq.raft.peers import Peers
from trmq.raft.vote_file import VoteFile
from trmq.replica.commit import Majority
from trmq.signals import Broadcast

from .mandate import Failover, Mandate

logger = logging.getLogger("trmq.replica")

PATH = "trmq/vote.json"
FULL_DISK_S = 1.0
LONELY_S = 5.0
"""A master steps down if no majority is connected to its HA port for this long, although the votes reach it."""


class MasterHeartbeat(Heartbeat, frozen=True):
    """The leader's heartbeat, with the address at which its followers join it."""

    address: str


def broker_ids(group: Group) -> dict[str, int]:
    """Voter -> its broker id as a slave: n0 has 1, as in Apache. Raises `ConfigError`."""
    for member in group.addresses:
        if not re.fullmatch(r"n(0|[1-9][0-9]{0,8})", member):
            raise ConfigError(f"dLegerPeers has the id {member!r}: an id is n and a number, such as n0")
    return {member: int(member[1:]) + 1 for member in group.addresses}


class GroupVote:
    """An elector. Raises `ConfigError` for wrong keys, and `StoreMismatch` for another voter's store."""

    def __init__(self, broker: BrokerState, failover: Failover) -> None:
        config, host = broker.config, broker.host
        self._broker, self._failover = broker, failover
        self._group = group = parse_group(config.dleger_group or config.broker_name, config.dleger_peers, config.dleger_self_id)
        self._ids = broker_ids(group)
        preferred = self._known(config.preferred_leader_id, "preferredLeaderId") if config.preferred_leader_id else None
        self._file = VoteFile(host.disk, PATH, group)
        saved, now = self._file.load(), trio.current_time()
        self._election = Election(group.me, group.addresses, saved, failover.position, host.random, now, preferred=preferred)
        self._has_floor = saved is None or saved.floor is not None
        self._leader_at = 0, ""
        """A term, and the client address of its leader."""
        self._rule: Majority | None = None
        self._majority_seen = now
        failover.transfer, failover.on_loss = self._transfer, self._note_loss
        self._note_loss()
        self._sent = Broadcast()
        failover.retire = self._retire

    def _note_loss(self) -> None:
        if (former := self._failover.lost_tail.former) is not None:
            self._election.lost(Position(former.epoch, former.end), trio.current_time())

    def _known(self, member: str, key: str) -> str:
        if member not in self._ids:
            raise ConfigError(f"{key} names {member[:40]!r}, which is not in dLegerPeers: use one of {', '.join(self._ids)}")
        return member

    async def own_id(self) -> int:
        if self._group.warning:
            logger.warning("%s", self._group.warning)
        return self._ids[self._group.me]

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Vote until cancelled. Raises `ConfigError` if the port is not available."""
        election = self._election
        async with trio.open_nursery() as nursery:
            peers = Peers(self._broker.host, nursery, self._group, self._on_message, self._on_lost, ElectionMessage | MasterHeartbeat)
            await nursery.start(peers.serve)
            task_status.started()
            while True:
                with trio.move_on_at(election.deadline):
                    await self._failover.wake.wait()
                self._tick(trio.current_time())
                term, (vote, messages) = election.term, election.ready()
                if vote is not None:
                    await self._save(vote)
                peers.send(map(self._with_address, messages))
                if term == election.term:
                    self._act()
                self._sent.notify_all()

    def _on_message(self, message: ElectionMessage) -> None:
        if isinstance(message, MasterHeartbeat) and message.term >= self._leader_at[0]:
            self._leader_at = message.term, message.address
        self._election.step(message, trio.current_time())
        self._fence()
        self._failover.wake.set()

    def _on_lost(self, member: str) -> None:
        self._election.peer_lost(member, trio.current_time())
        self._failover.wake.set()

    def _tick(self, now: float) -> None:
        election, rule = self._election, self._rule
        if rule is not None and election.role is Role.LEADER:
            if rule.has_majority:
                self._majority_seen = now
            if rule.over or now > self._majority_seen + LONELY_S:
                election.see_term(election.term + 1, now)
        election.tick(now)
        self._fence()

    def _fence(self) -> None:
        """Stop acknowledging in the step in which the term rises, because a vote may follow in the same step."""
        election, mandate = self._election, self._failover.mandate
        if self._rule is not None:
            self._rule.transferring = election.transferring is not None
        if election.term > mandate.epoch or (self._rule is not None and election.role is not Role.LEADER):
            self._rule = None
            self._failover.assign(Mandate(election.term))

    def _act(self) -> None:
        """Take the role that the election shows. Its term is durable."""
        election, failover = self._election, self._failover
        term, address = self._leader_at
        if election.role is Role.LEADER and self._rule is None:
            others = frozenset(number for member, number in self._ids.items() if member != election.me)
            self._rule, self._majority_seen = Majority(failover.own_end, others), trio.current_time()
            failover.assign(Mandate(election.term, self._broker.public_address, self._rule))
        elif term == election.term and not failover.mandate.master and election.leader is not None:
            failover.assign(Mandate(term, address))
        if election.awaited:
            failover.problem = f"this voter is new, so it waits until it reaches {', '.join(election.awaited)} (dLegerPeers)"
        else:
            failover.problem = "" if election.leader else "no majority of dLegerPeers has elected a master"

    def _with_address(self, message: Message) -> Message:
        if isinstance(message, Heartbeat):
            return MasterHeartbeat(**msgspec.structs.asdict(message), address=self._broker.public_address)
        return message

    async def _save(self, vote: Vote) -> None:
        """While the disk is full, the answers to new messages are dropped. Raft repeats what is lost."""
        while True:
            try:
                await self._flush_for(vote)
                return await self._file.save(vote)
            except DiskFull as error:
                self._failover.problem = f"this voter cannot save its vote: {error}"
                await trio.sleep(FULL_DISK_S)
                vote = self._election.ready().vote or vote

    async def _retire(self) -> None:
        """Name a successor. It needs neither a random wait nor a pre-vote, and no other voter competes with it."""
        election, term = self._election, self._election.term
        election.resign(trio.current_time())
        self._failover.wake.set()
        with trio.move_on_after(election.timeouts.election):
            while election.term == term and election.transferring is not None:
                await self._sent.wait()

    async def _flush_for(self, vote: Vote) -> None:
        """The floor protects records that this voter has lost. It may leave the disk only when their new copies are durable."""
        if self._has_floor and vote.floor is None:
            await self._broker.store_service.flush()
        self._has_floor = vote.floor is not None

    async def _transfer(self, broker_id: int) -> None:
        """Raises `ConfigError`."""
        election, member = self._election, self._known(f"n{broker_id - 1}", f"broker id {broker_id}")
        if not election.transfer(member, trio.current_time()):
            raise ConfigError(f"{election.me} cannot hand over to {member}: ask the master, and name another voter")
        self._failover.wake.set()

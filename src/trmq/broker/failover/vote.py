"""The group's own vote (`enableDLegerCommitLog`): Raft, with the term as the epoch and the log offset as the index.

`trmq.raft` elects. The entries are the records of the ordinary commit log, and the HA port replicates them.

Source: ref:ha#7; ref:design#D7. It has DLedger's keys, but neither its files nor its protocol.
"""

from __future__ import annotations

import logging
import re
from functools import partial

import trio

from trmq.broker.state import BrokerState
from trmq.broker.transitions import STOP_GRACE_S
from trmq.durable_file import remove_file
from trmq.errors import ConfigError, DiskFull
from trmq.host import Disk
from trmq.raft.election import Election, Timeouts
from trmq.raft.group import Group, parse_group
from trmq.raft.messages import ElectionMessage, Position, Vote
from trmq.raft.peers import Peers
from trmq.raft.vote_file import VoteFile
from trmq.signals import Broadcast

from .mandate import Failover
from .voter import MasterHeartbeat, Voter

logger = logging.getLogger("trmq.replica")

PATH = "trmq/vote.json"
FULL_DISK_S = 1.0


def broker_ids(group: Group) -> dict[str, int]:
    """Voter -> its broker id as a slave: n0 has 1, as in Apache. Raises `ConfigError`."""
    for member in group.addresses:
        if not re.fullmatch(r"n(0|[1-9][0-9]{0,8})", member):
            raise ConfigError(f"dLegerPeers has the id {member!r}: an id is n and a number, such as n0")
    return {member: int(member[1:]) + 1 for member in group.addresses}


async def forget_vote(disk: Disk) -> None:
    """Remove the file from a store that is used in another mode. A majority need not get its next records, so the next vote needs all."""
    await remove_file(disk, PATH)


class GroupVote:
    """An elector. Raises `ConfigError` for wrong keys, and `StoreMismatch` for another voter's store."""

    def __init__(self, broker: BrokerState, failover: Failover) -> None:
        config, host = broker.config, broker.host
        self._broker, self._failover = broker, failover
        self._group = group = parse_group(config.dleger_group or config.broker_name, config.dleger_peers, config.dleger_self_id)
        self._ids = broker_ids(group)
        preferred = self._known(config.preferred_leader_id, "preferredLeaderId") if config.preferred_leader_id else None
        self._file = VoteFile(host.disk, PATH, group)
        saved, now, timeouts = self._file.load(), trio.current_time(), Timeouts.of_ms(config.voter_election_timeout_ms)
        self._election = Election(group.me, group.addresses, saved, failover.position, host.random, now, timeouts, preferred)
        self._election.term = max(self._election.term, self._file.term)
        self._voter = Voter(self._election, failover, self._ids, lambda: broker.public_address)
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
        election, config = self._election, self._broker.config
        user = config.inner_credentials
        async with trio.open_nursery() as nursery:
            peers = Peers(self._broker.host, nursery, self._group, self._on_message, self._on_lost, ElectionMessage | MasterHeartbeat, user)
            await nursery.start(partial(peers.serve, only=user if config.authentication_enabled else None))
            task_status.started()
            await self._settle_file()
            while True:
                with trio.move_on_at(election.deadline):
                    await self._failover.wake.wait()
                self._voter.tick(trio.current_time())
                term, (vote, messages) = election.term, election.ready()
                if vote is not None:
                    await self._save(vote)
                peers.send(map(self._voter.with_address, messages))
                if term == election.term:
                    self._voter.act(trio.current_time())
                self._sent.notify_all()

    def _on_message(self, message: ElectionMessage) -> None:
        self._voter.on_message(message, trio.current_time())

    def _on_lost(self, member: str) -> None:
        self._voter.on_lost(member, trio.current_time())

    async def _settle_file(self) -> None:
        unsaved = None
        while True:
            try:
                await self._file.settle()
                break
            except DiskFull as error:
                self._failover.problem = f"this voter cannot save its vote: {error}"
                await trio.sleep(FULL_DISK_S)
                unsaved = self._election.ready().vote or unsaved  # drops the answers so far
        if unsaved is not None:
            await self._save(unsaved)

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
        with trio.move_on_after(min(election.timeouts.election, STOP_GRACE_S / 4)):
            while election.term == term and election.transferring is not None:
                await self._sent.wait()

    async def _flush_for(self, vote: Vote) -> None:
        if self._file.loses_floor(vote):
            await self._broker.store_service.flush()

    async def _transfer(self, broker_id: int) -> None:
        """Raises `ConfigError`."""
        election, member = self._election, self._known(f"n{broker_id - 1}", f"broker id {broker_id}")
        if not election.transfer(member, trio.current_time()):
            raise ConfigError(f"{election.me} cannot hand over to {member}: ask the master, and name another voter")
        self._failover.wake.set()

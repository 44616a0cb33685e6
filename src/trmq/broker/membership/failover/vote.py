"""`GroupVote`: the elector of Raft mode (`enableDLegerCommitLog`), in which the brokers of a group elect their master themselves.

It is the driver of three objects of the core. `Election` chooses the leader, `Reconfiguration` changes the roster, and `Voter` turns the
result into the broker's role. This module gives them messages and time, saves the vote, and sends their messages.

Raft's term is the epoch, and its index is the log offset. The entries are the records of the ordinary commit log, and the HA port
replicates them.

Source: ref:ha#7; ref:design#D7. It has DLedger's keys, but neither its files nor its protocol.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import trio

from trmq.broker.base.latest import Latest
from trmq.broker.base.transitions import STOP_GRACE_S
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.round import Round
from trmq.common.remedies import forget
from trmq.config.broker import BrokerConfig, is_loopback
from trmq.errors import ConfigError, DiskFull, NotNow, OutcomeUnknown, StoreMismatch
from trmq.host import Disk
from trmq.raft.election import Election, Role, Timeouts
from trmq.raft.group import Group, parse_group
from trmq.raft.membership import objection
from trmq.raft.messages import ElectionMessage, Position, Vote
from trmq.raft.peers import LIST_MAX
from trmq.raft.reconfiguration import Reconfiguration
from trmq.raft.roster import VOTER_ID, View
from trmq.raft.vote_file import VoteFile
from trmq.raft.voter_peers import VoterPeers
from trmq.remoting.lookup import fixed_ip
from trmq.replica.commit import CommitRule
from trmq.replica.standing.assignment import NEWCOMER_PATH, Failover
from trmq.replica.standing.voter import MasterHeartbeat, Voter, broker_id_of
from trmq.runtime.durable_file import sync_name
from trmq.runtime.signals import Broadcast

from .site_switch import SiteSwitch

logger = logging.getLogger("trmq.replica")

PATH = "trmq/vote.json"
FULL_DISK_S = 1.0
"""The pause between two attempts to save the vote on a full disk."""
CHANGE_S = 20.0
"""A change of the voters is answered within this time, before the client gives up."""


def broker_ids(group: Group) -> dict[str, int]:
    """Map each voter's id, such as n0, to its broker id. Raises `ConfigError` if the id of a voter or a standby has another form."""
    for member in group.with_standbys:
        if not VOTER_ID.fullmatch(member):
            key = "dLegerPeers" if member in group.addresses else "standbyPeers"
            raise ConfigError(f"{key} has the id {member!r}: an id is n and a number, such as n0")
    return {member: broker_id_of(member) for member in group.addresses}


def configured_group(config: BrokerConfig) -> Group:
    """The voters and standbys that the settings list. Raises `ConfigError`."""
    name = config.dleger_group or config.broker_name
    return parse_group(name, config.dleger_peers, config.dleger_self_id, standby_peers=config.standby_peers)


async def forget_vote(disk: Disk) -> None:
    """Remove the saved vote from a store that is used in another mode, and mark the store as a newcomer.

    The records of that mode need not reach a majority. So the next election in Raft mode needs all voters.
    """
    if disk.exists(PATH):
        disk.rename(PATH, NEWCOMER_PATH)  # this needs no room
        await sync_name(disk, NEWCOMER_PATH)


class GroupVote:
    """The `Elector` of Raft mode. Each *turn* of its loop ticks the election, saves the vote and the roster, and then sends.

    So no message leaves before the vote that it depends on is durable.

    The constructor raises `ConfigError` for wrong keys, and `StoreMismatch` for another voter's store.
    """

    def __init__(self, opened: OpenStore, latest_round: Latest[Round], failover: Failover) -> None:
        broker = opened.broker
        config = broker.config
        host = broker.host
        self._broker = broker
        self._opened = opened
        self._failover = failover
        self._group = group = configured_group(config)
        voter_ids = broker_ids(group)
        self._file = VoteFile(host.disk, PATH, group)
        saved = self._file.load()
        now = trio.current_time()
        timeouts = Timeouts.of_ms(config.voter_election_timeout_ms)
        if self._file.moved:
            failover.note_move()
        members = self._file.view.roster.members
        preferred = config.preferred_leader_id or None
        if preferred and preferred not in (*members, *voter_ids, *group.standbys):
            raise ConfigError(f"preferredLeaderId names {preferred[:40]!r}, which is not in dLegerPeers: use one of {', '.join(members)}")
        self._election = Election(group.me, members, saved, failover.position, host.random, now, timeouts, preferred)
        declared = group.with_standbys if group.standbys else ()
        self._voters = Reconfiguration(self._election, self._file.view, opened.store.now_ms, declared)
        self._vote = saved
        """The vote that was saved last, or is being saved. A change of the roster alone saves it again."""
        self.changing = trio.Lock()
        """Held while a request changes the roster."""
        self._election.term = max(self._election.term, self._file.term)
        self._voter = Voter(self._election, failover, lambda: broker.public_address, lambda: self._voters.roster.retired)
        self.on_loss()
        self._sent = Broadcast()
        """Notified at the end of each turn."""
        self.next_turn: Callable[[], Awaitable[object]] = self._sent.wait
        self._delayed_to = 0.0
        """The election's deadline as `_decline_while_starting` has last set it. Each deadline is delayed only once."""
        failover.sites = self._switch = SiteSwitch(opened, latest_round, failover, self._election, self._voters, self)
        self._note_sites()
        broker.inventory.rewriters[PATH] = self._write_again

    def on_loss(self) -> None:
        """Tell the election if the log has lost a damaged tail.

        The former end becomes this voter's *floor*: the voter does not lead before its log has reached that end again. This is how Raft
        mode withholds `Permission.LEAD`. A floor can be lowered, so the group can give the lost records up when no other voter has them.
        """
        if (former := self._failover.replica.lost_tail.former) is not None:
            self._election.lost(Position(former.epoch, former.end), trio.current_time())

    async def own_id(self) -> int:
        if self._group.warning:
            logger.warning("%s", self._group.warning)
        return broker_id_of(self._group.me)

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Vote until cancelled. Raises `ConfigError` if the port is not available, and `StoreMismatch` if this voter was replaced."""
        election = self._election
        config = self._broker.config
        user = config.inner_credentials
        async with trio.open_nursery() as nursery:
            kind = ElectionMessage | MasterHeartbeat
            voters = self._voters
            election_s = election.timeouts.election
            peers = VoterPeers(self._broker.host, nursery, self._group, self._on_message, self._on_lost, kind, user, election_s)
            peers.voters = voters
            self._announce(peers, voters.view)
            listen = partial(nursery.start, partial(peers.serve, only=config.inner_users if config.authentication_enabled else ()))
            await open_port(listen, self._group.with_standbys[self._group.me][0], config.bind_address)
            task_status.started()
            await self._settle_file()
            while True:
                self._decline_while_starting()
                self._judge_disk()
                with trio.move_on_at(min(election.deadline, voters.deadline)):
                    await self._failover.wake.wait()
                self._stop_if_displaced()
                voters.hold_back(self._failover.routed_generation(), trio.current_time())
                self._voter.tick(trio.current_time())
                self._failover.on_beat()
                self._follow_settings()
                self._switch.go_on()
                term = election.term
                view = voters.view
                vote, messages = election.ready()
                messages += voters.calls(trio.current_time())
                # Save a new vote, or the old vote with a new view. A blank voter has no vote yet, and saves nothing.
                if not election.blank and (unsaved := vote or (self._vote if view != self._file.saved_view else None)):
                    await self._save(unsaved, view)
                self._announce(peers, view)
                # A message may have brought a newer roster during the save. That one is published only after its own save.
                if view.roster is voters.roster:
                    self._note_sites()
                peers.send(map(self._voter.with_address, messages))
                # A message may have raised the term during the save. The broker takes a role only in a term that is durable.
                if term == election.term:
                    self._voter.act(trio.current_time())
                self._sent.notify_all()

    def _decline_while_starting(self) -> None:
        """While the window against duplicates is still read from the log, take no transfer, and let other voters campaign first.

        A promotion of this broker would have to wait for that window.
        """
        election = self._election
        duplicates = self._opened.duplicates
        if duplicates is not None and duplicates.is_filling:
            election.decline(trio.current_time() + election.timeouts.election, delay_campaign=False)
            if election.role is Role.FOLLOWER and election.deadline != self._delayed_to:
                election.deadline = self._delayed_to = election.deadline + election.timeouts.election

    def _judge_disk(self) -> None:
        """Keep the master from handing over to the preferred voter while this one's disk would make it lose the vote."""
        election = self._election
        is_waiting_for_role = election.preferred == election.me and election.role is not Role.LEADER
        election.saves_slowly = is_waiting_for_role and self._opened.fitness.may_be_slower_than(election.timeouts.election)

    def _announce(self, peers: VoterPeers, view: View) -> None:
        """Give a changed view to the connections, which pass it on to the other voters. Log the voters if they have changed."""
        if view == peers.announced:
            return
        before = peers.group
        me = self._group.me
        peers.announce(view)
        self._failover.voters = listed = peers.group.peers
        if peers.group == before:
            return
        if me in self._voters.standbys:
            logger.info("the voters are %s, and %s is a standby, which copies the log but is not a voter", listed, me)
        elif view.roster.goal or (self._group.standbys and set(view.roster.members) <= self._group.with_standbys.keys()):
            logger.info("the voters are %s", listed)
        elif me not in view.roster.members:
            logger.warning(
                "the voters are %s, so %s is not a voter and only copies the log: add it with `trmq ha voters`, or stop it", listed, me
            )
        elif peers.group != self._group:
            logger.warning(
                "the voters are %s, which differs from the configuration: write that list into dLegerPeers, or change the voters with "
                "`trmq ha voters`",
                listed,
            )

    def _note_sites(self) -> None:
        """Copy the standbys and the generation into `Failover`, and call its watchers if they have changed."""
        failover = self._failover
        standbys = self._voters.standbys
        found = self._group.me in standbys, frozenset(map(broker_id_of, standbys)), self._voters.generation
        if found != (failover.is_standby, failover.standby_ids, failover.generation):
            failover.is_standby, failover.standby_ids, failover.generation = found
            for watcher in list(failover.site_watchers):
                watcher()

    def _stop_if_displaced(self) -> None:
        """Raise `StoreMismatch` if another store has taken this voter's id at another address."""
        if (seat := self._voters.displaced_by) is not None:
            raise StoreMismatch(
                f"a broker with another data directory has become the voter {self._group.me}, at {seat.address[0]}:{seat.address[1]}: "
                f"leave this broker stopped; or stop the other broker, {forget(PATH)} on this data directory, and start this broker while "
                "all other voters run"
            )

    def _on_message(self, message: ElectionMessage) -> None:
        self._voter.on_message(message, trio.current_time())

    def _on_lost(self, member: str) -> None:
        self._voter.on_lost(member, trio.current_time())

    async def _settle_file(self) -> None:
        """Make the vote file durable before the first message is sent. A killed process may have left a vote that a power cut would undo.

        While the disk is full, this waits, and drops the answers to the messages that come meanwhile.
        """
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
            await self._save(self._election.ready().vote or unsaved, self._voters.view)

    async def _save(self, vote: Vote, view: View) -> None:
        """Save the vote and the view durably.

        While the disk is full, this tries again with the newest ones, and drops the answers to new messages. Raft repeats what is lost.
        """
        while True:
            try:
                await self._flush_for(vote)
                self._vote = vote
                self._broker.reserve.lend_for_vote()
                async with self._broker.inventory.holding(PATH):
                    await self._file.save(vote, view)
                    return await self._broker.inventory.written(PATH)
            except DiskFull as error:
                self._failover.problem = f"this voter cannot save its vote: {error}"
                await trio.sleep(FULL_DISK_S)
                # The term of a forced switch must not be saved beside the voters that it has replaced.
                vote = self._election.ready().vote or vote
                view = self._voters.view

    async def _write_again(self) -> None:
        """Have the next turn save the vote again, because its file is damaged."""
        self._file.saved_view = None
        self._failover.wake.set()

    async def save_now(self) -> None:
        """Wake the loop, and return when the present roster or a newer one is durable."""
        stamp = self._voters.roster.stamp
        self._voter.fence()
        self._failover.wake.set()
        while self._file.saved_view is None or self._file.saved_view.roster.stamp < stamp:
            await self._sent.wait()

    async def retire(self) -> None:
        """For a master that stops: resign, and wait briefly until the successor that the election names has begun a new term.

        That successor needs neither a random wait nor a pre-vote, and no other voter competes with it.
        """
        election = self._election
        term = self._election.term
        election.resign(trio.current_time())
        self._failover.wake.set()
        with trio.move_on_after(min(election.timeouts.election, STOP_GRACE_S / 4)):
            while election.term == term and election.transferring is not None:
                await self._sent.wait()

    async def _flush_for(self, vote: Vote) -> None:
        """Flush the log if this vote ends the voter's floor. The new copies of the lost records must be durable first."""
        if self._file.loses_floor(vote):
            await self._opened.store_service.flush()

    async def transfer(self, broker_id: int) -> None:
        """Begin a leadership transfer to the slave with this broker id. Raises `ConfigError`, or its subclass `NotNow`."""
        election = self._election
        member = f"n{broker_id - 1}"
        if election.declines(member):
            raise NotNow(
                f"{member} cannot become the master now, because it is stopping or unhealthy, lacks records, or has just failed to take "
                "over: choose another voter, or look at its log and try again later"
            )
        if election.transferring not in (None, member):
            raise NotNow(f"{election.me} is handing over to {election.transferring} already: try again later")
        if not election.transfer(member, trio.current_time()):
            raise ConfigError(
                f"{election.me} cannot transfer leadership to {member}: only the master can do that, and only to another voter of "
                "dLegerPeers"
            )
        self._failover.wake.set()

    def lineup(self) -> list[int]:
        """The broker ids of the voters, sorted. Empty during a switch, which moves the role itself."""
        roster = self._voters.roster
        return [] if roster.goal else sorted(map(broker_id_of, roster.members))

    # --- changes of the voters

    async def change_voters(self, peers: str) -> None:
        """For the master: make `peers`, a list in the form of dLegerPeers, the voters. Returns when that list counts for good.

        A new voter must first copy the records that are committed now. Raises `ConfigError`, or its subclass `OutcomeUnknown` if the change
        is not finished after `CHANGE_S` or when this master's role ends.
        """
        if len(peers) > LIST_MAX:
            raise ConfigError(f"the list of voters has more than {LIST_MAX} characters: use shorter host names")
        wanted = self._group.with_peers(peers)
        rule = self._failover.assignment.rule
        voters = self._voters
        ids = broker_ids(wanted)
        goal = rule.committed if rule else 0
        behind: list[str] = []
        with trio.move_on_after(CHANGE_S):
            async with self.changing:
                while rule is not None and not rule.over:
                    if problem := self._objection(wanted):
                        raise ConfigError(problem)
                    behind = [one for one in ids.keys() - voters.roster.members if rule.replicas.identified.get(ids[one], -1) < goal]
                    if not behind and self.advance(tuple(sorted(ids)), rule):
                        return
                    await self._sent.wait()
        if behind:
            raise ConfigError(
                f"{behind[0]} has not copied the log yet, so it cannot become a voter: repeat the command when `trmq ha status` shows no "
                "lag"
            )
        raise OutcomeUnknown(
            "the change of the voters is not finished, and may still take effect: repeat the command when the voters run and have a master"
        )

    def _follow_settings(self) -> None:
        """For the master: move the roster one step towards an edited dLegerPeers, once all voters of that list run with it.

        A new voter must first have copied the log up to the start of this epoch.
        """
        rule = self._failover.assignment.rule
        voters = self._voters
        if rule is None or self.changing.locked() or (members := voters.asked_for(trio.current_time())) is None:
            return
        view = voters.view
        wanted = Group(self._group.name, self._group.me, {member: view.seats[member].address for member in members})
        acks = rule.replicas.identified
        new = set(members) - set(view.roster.members)
        if all(acks.get(broker_id_of(member), -1) >= rule.start for member in new) and not self._objection(wanted):
            self.advance(members, rule)

    def advance(self, members: tuple[str, ...], rule: CommitRule, goal: tuple[str, ...] | None = None) -> bool:
        """For the master: take the next safe step towards these voters. Returns whether they count for good.

        Call it in each turn until then. It does nothing while the present view is not saved. `goal` replaces the goal of a switch.
        """
        if self._voters.view != self._file.saved_view or self._election.leader != self._group.me:
            return False
        holds_committed = 0 < rule.committed <= rule.replicas.held(rule.quorum)
        done = self._voters.advance(members, trio.current_time(), holds_committed=holds_committed, goal=goal)
        self._voter.recount()
        return done

    def _objection(self, wanted: Group) -> str | None:
        """Why the voters cannot change to `wanted` now, as a text for the operator. None if they can."""
        view = self._voters.view
        now = trio.current_time()
        group = view.group(self._group)
        callers = self._voters.callers(now)
        answering = self._election.answering(now)
        if view.roster.goal:
            return f"a switch to {', '.join(view.roster.goal)} is not finished: finish it or turn back with `trmq ha switch`"
        if older := sorted(set(answering) - callers):
            return f"{older[0]} runs a version of trmq that cannot change the voters: upgrade it first"
        if group.me not in wanted.addresses:
            return f"{group.me} is the master: transfer leadership with `trmq ha transfer` before you remove it"
        if wanted == group:
            return None
        new = [one for one in callers - group.addresses.keys() if view.seats[one].address == wanted.addresses.get(one)]
        return objection(group, wanted, answering, (new[0], wanted.peers) if new else None)


async def open_port(listen: Callable[[str], Awaitable[object]], entry: str, bind: str) -> None:
    """Listen at `bind`, the broker's bindAddress, unless `entry` is an IP address of this machine. Raises `ConfigError`.

    The entry in dLegerPeers is where the others call. An address of this machine may keep the votes in a private network, or separate the
    voters of one machine.
    """
    if is_loopback(bind) or is_loopback(entry) or entry == bind:
        await listen(entry)
    elif fixed_ip(entry) is not None:
        try:
            await listen(entry)
        except ConfigError as error:
            await listen(bind)
            logger.info("the port for votes uses bindAddress=%s instead of this broker's address in dLegerPeers, because %s", bind, error)
    else:
        await listen(bind)
        if bind not in ("0.0.0.0", "::"):
            with suppress(ConfigError):  # the name may stand for another network of this machine
                await listen(entry)

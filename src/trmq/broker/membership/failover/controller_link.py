"""The elector of controller mode (`enableControllerMode`). It sends heartbeats to the controller, and asks it who the master is.

It turns the answers into the broker's `RoleAssignment`. On the master, it also proposes the changes of the SyncStateSet.
`ControllerSession` has the decisions, and `ControllerLink` runs them in Trio tasks.

It uses only Apache's requests, so the controller may be Apache's or trmq's. The controller's notice of a new role (1008) only makes the
broker ask at once.

**A master never resumes an epoch.** After a restart it may lack records that its slaves have acknowledged. If the controller still names
it as the master, it *steps down*: it closes its connection and stays silent. The controller then elects another member of the
SyncStateSet, or this broker in a new epoch. Apache's broker resumes, and its slaves truncate those records.

**A broker that has lost a damaged tail** sends no heartbeats until it has copied it again. So no controller elects it.

Source: ref:ha#4.5, #4.7, #5.2; `ReplicasManager`.
"""

from __future__ import annotations

import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Protocol

import trio

from trmq.broker.base.latest import Latest
from trmq.broker.services.cluster.cluster_lookup import has_run, is_master
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.round import Round
from trmq.common.remedies import forget
from trmq.config import BrokerConfig
from trmq.errors import ConfigError, ConnectionLost, DiskFull, RemoteProtocolError, RemoteRefused, RequestTimeout
from trmq.log import Store
from trmq.raft.election import COMPARE_S
from trmq.remoting import RemotingClient
from trmq.replica.standing.assignment import Failover, RoleAssignment, no_voters
from trmq.replica.standing.identity import CLEAN
from trmq.replica.standing.replica_state import Permission
from trmq.replica.sync_state_set import SyncStateSet
from trmq.route.controller_client import ControllerClient
from trmq.runtime.durable_file import read_file, remove_file
from trmq.runtime.signals import Broadcast
from trmq.wire.bodies import controller as bodies
from trmq.wire.bodies import decode_body, encode_body
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.controller import AlterSyncStateSet, ElectMaster, GetReplicaInfo, GetReplicaInfoResponse, RegisterToController
from trmq.wire.headers.route import BrokerHeartbeat

from .broker_id import CLAIM_PATH, PATH, claim_id, saved_id

logger = logging.getLogger("trmq.replica")

NO_ANSWER = (ConnectionLost, RequestTimeout, RemoteRefused, RemoteProtocolError)
PAUSE_S = 0.005
"""The shortest time between two queries. Any peer can send a notice."""
STEP_DOWN_S = 10.0
"""The time between two attempts to step down. Apache's controller may notice a silent broker only at its next scan, after 5 s."""
SERVE_S = 5.0
"""A winner that does not serve within this time resigns, if another member is alive. The time then doubles, because all may be slow."""

# A broker that has stepped down does not offer to take over for this long. The time doubles whenever it wins and does not serve.
DECLINE_S = 60.0
DECLINE_MAX_S = 3600.0

COPY_TIMEOUTS = 3
"""A store counts as a copy if the controller hears another broker under its id for this many heartbeat timeouts.

A broker that has only moved waits for one timeout, until the last heartbeat from its old address has expired.
"""
NOT_ALTERED = frozenset(
    {
        ResponseCode.CONTROLLER_FENCED_MASTER_EPOCH,
        ResponseCode.CONTROLLER_INVALID_MASTER,
        ResponseCode.CONTROLLER_INVALID_REPLICAS,
        ResponseCode.CONTROLLER_BROKER_NOT_ALIVE,
    }
)
"""The refusals that surely leave the SyncStateSet unchanged. After any other error, the controller may have changed it."""


class Caller(Protocol):
    """The address and the clock in the requests to the controller: those of a `BrokerProcess`, or of a node of the event simulator."""

    @property
    def public_address(self) -> str: ...
    def now_ms(self) -> int: ...


class ControllerSession(ABC):
    """Decides what a broker asks the controller, and what it does with the answers.

    The driver calls `_look` again and again, and `_heartbeat` while `_beats` is true. No Trio: `ControllerLink` and the event simulator are
    the drivers.
    """

    def __init__(
        self,
        config: BrokerConfig,
        broker: Caller,
        store: Store,
        failover: Failover,
        controller: ControllerClient,
        clock: Callable[[], float],
    ) -> None:
        self._config = config
        self._broker = broker
        self._store = store
        self._failover = failover
        self._controller = controller
        self._clock = clock
        self._replica = failover.replica
        self._group = config.broker_cluster_name, config.broker_name
        self._registered = False
        self._beats = False
        """Whether heartbeats are sent. The controller elects only a broker that sends them."""
        self._stepped_down_at = self._declines_until = -math.inf
        self._serve_s = SERVE_S
        """How much time this broker gets to begin serving after its next victory."""
        self._serve_by = math.inf
        """The deadline for that, while it is elected and does not serve yet."""
        self._id_taken_since = math.inf
        """Since when the controller hears another broker under this id, or `inf`."""
        self._decline_s = DECLINE_S
        """For how long this broker will not offer to take over, after it next steps down."""
        self._began = 0
        """Where the log began when this broker was elected. A master's heartbeats name that offset instead of the present one."""
        self._was_slave = False
        """A former slave does not ask for the group's first election. A new controller cannot know whether it has kept up."""
        self._awaits = 0
        """For how many of the group's former stores the first election of a new controller is to wait."""
        self._was_member = False
        """Whether this store is one of those former stores."""
        self._awaits_until = -math.inf
        """From then on this broker waits for no store, whatever the others know: a store may never come."""
        self._told = GetReplicaInfoResponse()
        """The controller's last answer about the group. Empty while the controller does not answer."""

    @abstractmethod
    def _store_id(self) -> str: ...

    @abstractmethod
    def _beat_soon(self) -> None:
        """End the pause before the next heartbeats."""

    @abstractmethod
    async def _beat_everywhere(self) -> None:
        """Send one heartbeat to each node of the controller."""

    @abstractmethod
    async def _refuse_twin(self, address: str) -> None:
        """Raises `ConfigError` if another broker at this address serves as the master."""

    def _complain(self, problem: str) -> None:
        """Show the operator why this broker has no master. The same text is not logged twice in a row."""
        if problem != self._failover.problem:
            logger.warning("%s", problem)
        self._failover.problem = problem

    @property
    def _rebooted(self) -> bool:
        """Whether this log may lack acknowledged records, so that it must not decide an election. The controller calls that "rebooted"."""
        return not self._replica.may(Permission.DECIDE_ELECTION)

    def _has_room(self) -> bool | None:
        """`BrokerHeartbeat.trmq_has_room`: False asks for a successor, True offers to take over, and None does neither."""
        if not self._replica.may(Permission.STAY_LEADER):
            return False
        return True if self._replica.may(Permission.TAKE_OVER) and self._clock() >= self._declines_until else None

    def _awaited(self) -> int | None:
        """The value of `ElectMaster.trmq_awaits`: for how many stores the first election is to wait.

        None leaves that to the reports of the other brokers. 0 ends the wait, whatever they report.
        """
        return (self._awaits or None) if self._clock() < self._awaits_until else 0

    # --- heartbeats

    async def _heartbeat(self, address: str) -> None:
        """Send one heartbeat to the controller's node at this address. A broker that may not lead sends none."""
        config = self._config
        failover = self._failover
        if not self._replica.may(Permission.LEAD):
            return
        epoch, end = failover.position()
        fields = BrokerHeartbeat(
            cluster_name=config.broker_cluster_name,
            broker_addr=self._broker.public_address,
            broker_name=config.broker_name,
            broker_id=failover.own_id,
            epoch=epoch,
            max_offset=end,
            confirm_offset=self._store.confirm,
            heartbeat_timeout_mills=config.controller_heartbeat_timeout_ms,
            election_priority=config.broker_election_priority,
            trmq_keeps_set=True,
            trmq_min_offset=self._store.min_phy if failover.assignment.rule is None else self._began,
            trmq_rebooted=self._rebooted or None,
            trmq_known_epoch=max(epoch, failover.assignment.epoch),
            trmq_all_ack=config.all_ack_in_sync_state_set,
            trmq_has_room=self._has_room(),
            trmq_awaits=self._awaited() or None,
            trmq_was_member=self._was_member or None,
        )
        await self._controller.tell(address, RequestCode.BROKER_HEARTBEAT, fields)

    # --- the master

    async def _look(self) -> None:
        """Ask the controller about the group once, and act on the answer: register, lead, follow, step down, or ask for an election.

        Raises one of `NO_ANSWER`, or `ConfigError` if another broker has this broker's id.
        """
        failover = self._failover
        asked_at = self._clock()
        failover.update_reboot_marker()
        if isinstance(rule := failover.assignment.rule, SyncStateSet) and rule.on_change is not None:
            rule.note_progress()  # a slave that is not a member yet can be given up without the controller
            rule.on_change()
        # The log has lost a damaged tail. The closed connection makes the controller take this broker for dead, and so not elect it.
        if self._beats and not self._replica.may(Permission.LEAD):
            self._beats = False
            await self._controller.hang_up()
        told, members = await self._replica_info()
        self._told = told
        epoch = told.master_epoch or 0
        is_mine = told.master_broker_id == failover.own_id
        if self._registered and (holder := told.address_of(failover.own_id)) not in (None, self._broker.public_address):
            raise ConfigError(
                f"the broker at {holder} has taken this broker's id {failover.own_id}, so one of the two data directories is a copy of "
                f"the other: keep the one with the newer messages, and {forget(PATH)} on the other"
            )
        # The controller names this id as the master, although this process has not registered. So the master has restarted, or this store
        # is a copy of the master's. In neither case may this broker serve in that epoch.
        if is_mine and not self._registered:
            if failover.own_id in told.alive_ids and told.master_address != self._broker.public_address:
                self._id_is_taken(
                    f"the master at {told.master_address} has this broker's id: if this data directory is a copy, {forget(PATH)}"
                )
            await self._refuse_twin(told.master_address or "")
            failover.spent_epoch = max(failover.spent_epoch, epoch)
        if is_mine and epoch <= failover.spent_epoch:
            await self._step_down(epoch)
            return
        await self._register()
        # The controller is behind this broker, or has not elected yet (epoch 0). Take no role from that answer.
        if epoch < max(failover.assignment.epoch, failover.position()[0]):
            if epoch:
                self._complain(
                    f"the controller is in epoch {epoch}, but this broker knows a later one, so it accepts no role from the controller"
                )
        elif is_mine:
            await self._lead(epoch, members, told.alive_ids, asked_at)
        elif epoch:
            self._follow(RoleAssignment(epoch, told.master_address or ""))
        if not epoch and self._was_slave:
            remedy = "start the last master; if it is lost, choose the broker with the longest log with `trmq ha elect ADDRESS`"
            self._complain(
                f"the controller has never elected a master for this broker group, and this data directory belonged to a slave: {remedy}"
            )
        elif not told.master_address and (refusal := await self._stand()) and not epoch:
            self._complain(refusal)

    def _follow(self, assignment: RoleAssignment) -> None:
        """Become or stay a slave under this assignment. If it has no master, tell the operator why, and send a heartbeat at once."""
        vacant = self._replica.refusal_to_lead or "the controller has no broker of the SyncStateSet to elect"
        if self._rebooted:
            vacant += (
                f"; after this broker's reboot or move, trmq's controller waits up to {COMPARE_S:g} s for the other brokers of the group"
            )
        self._failover.problem = "" if assignment.master else vacant
        if assignment != self._failover.assignment:
            self._failover.assign(assignment)
            if not assignment.master:
                self._beat_soon()

    async def _replica_info(self) -> tuple[GetReplicaInfoResponse, bodies.SyncStateSet]:
        """Ask for the group's master and its SyncStateSet.

        If the controller does not know the group, both are empty, and this broker must register again.
        """
        unknown = (ResponseCode.CONTROLLER_BROKER_METADATA_NOT_EXIST,)
        answer = await self._controller.ask(RequestCode.CONTROLLER_GET_REPLICA_INFO, GetReplicaInfo(self._config.broker_name), also=unknown)
        if answer.code:
            self._registered = False
            return GetReplicaInfoResponse(), bodies.SyncStateSet()
        return answer.header(GetReplicaInfoResponse), decode_body(answer.body, bodies.SyncStateSet)

    async def _register(self) -> None:
        """Register at the controller unless that is done, and begin the heartbeats if this broker may lead.

        Raises `RemoteProtocolError` if the controller refuses the id, and `ConfigError` like `_id_is_taken`.
        """
        if not self._registered:
            broker = self._broker
            failover = self._failover
            store = self._store_id()
            rebooted = self._rebooted
            end = failover.position()[1] if self._replica.may(Permission.LEAD) else None
            fields = RegisterToController(*self._group, failover.own_id, broker.public_address, broker.now_ms(), store, end, rebooted)
            taken = ResponseCode.CONTROLLER_BROKER_ID_INVALID
            lost = ResponseCode.CONTROLLER_BROKER_NEED_TO_BE_REGISTERED
            moved = () if rebooted else (ResponseCode.CONTROLLER_INVALID_REPLICAS,)
            answer = await self._controller.ask(RequestCode.CONTROLLER_REGISTER_BROKER, fields, also=(taken, lost, *moved))
            # The controller knows this id at another address, so this store may be an old copy. It must register as "rebooted".
            if answer.code in moved:
                failover.note_move()
                await self._register()
                return
            if answer.code == taken:
                self._id_is_taken(reason := answer.remark or "another broker has this id")
                raise RemoteProtocolError(reason)
            if answer.code:
                raise RemoteProtocolError(
                    f"the controller does not know the id {fields.broker_id}: stop this broker, and {forget(PATH)}; if the controller has "
                    "lost its log, do that for all brokers of the group, and start the most recent master first"
                )
            self._registered = True
            self._id_taken_since = math.inf
        if not self._beats and self._replica.may(Permission.LEAD):
            self._beats = True
            self._stepped_down_at = -math.inf
            self._beat_soon()

    def _id_is_taken(self, reason: str) -> None:
        """Note that the controller hears another broker under this id. Raises `ConfigError` if that lasts for `COPY_TIMEOUTS`.

        A copied store must stop. If it went on asking, it would get the id when the original misses its heartbeats.
        """
        self._id_taken_since = min(self._id_taken_since, now := self._clock())
        if now > self._id_taken_since + COPY_TIMEOUTS * self._config.controller_heartbeat_timeout_ms / 1000:
            raise ConfigError(reason)

    async def _stand(self) -> str | None:
        """Ask the controller for an election. Returns the reason if the controller elects nobody, and otherwise None.

        The broker that asks wins a group's first election, unless trmq's controller hears of a better log, or waits for one.
        """
        if self._beats and not self._config.async_learner:
            fields = ElectMaster(*self._group, self._failover.own_id, invoke_time=self._broker.now_ms(), trmq_awaits=self._awaited())
            lost = (ResponseCode.CONTROLLER_ELECT_MASTER_FAILED, ResponseCode.CONTROLLER_MASTER_NOT_AVAILABLE)
            also = (ResponseCode.CONTROLLER_MASTER_STILL_EXIST, *lost)
            if (answer := await self._controller.ask(RequestCode.CONTROLLER_ELECT_MASTER, fields, also=also)).code in lost:
                return answer.remark
            self._failover.wake.set()
        return None

    async def _step_down(self, epoch: int) -> None:
        """Make the controller end an epoch in which this broker must not be the master any more.

        The broker acts as if it died: it sends one heartbeat, and then closes its connection.
        """
        self._declines_until = self._clock() + self._decline_s
        self._beats = False
        self._failover.problem = f"this broker was the master of epoch {epoch}, and waits for a new election"
        if self._clock() > self._stepped_down_at + STEP_DOWN_S:
            self._stepped_down_at = self._clock()
            await self._beat_everywhere()
            told, _ = await self._replica_info()  # its answer shows that the heartbeat was read
            if told.master_epoch == epoch:
                await self._controller.hang_up()
            self._failover.wake.set()

    # --- the SyncStateSet

    async def _lead(self, epoch: int, members: bodies.SyncStateSet, alive: frozenset[int], asked_at: float) -> None:
        """Act as the master that the controller names: take the role if it is new, and keep the SyncStateSet up to date.

        The broker resigns if it does not begin to serve in time, or if its set is stuck. `alive` has the ids that the controller hears, and
        `asked_at` is the time of the request that gave this answer.
        """
        failover = self._failover
        rule = self._failover.assignment.rule
        if not isinstance(rule, SyncStateSet) or failover.assignment.epoch != epoch:
            rule = SyncStateSet(self._config, failover.own_id, failover.own_end, self._clock, failover.wake.set)
            # A winner from outside the set begins alone in it.
            intact = self._replica.may(Permission.VOUCH_FOR_COMMITS) and len(members.sync_state_set) > 1
            failover.assign(RoleAssignment(epoch, self._broker.public_address, rule, intact))
            self._serve_by = self._clock() + self._serve_s
            self._began = self._store.min_phy
            self._decline_s = min(2 * self._decline_s, DECLINE_MAX_S)
        failover.problem = ""
        rule.expect(alive)
        rule.confirmed(members.sync_state_set, members.sync_state_set_epoch, asked_at)
        # `on_change` is set only while the master serves. A master that is stopping must leave its slaves in the set.
        if rule.on_change is not None and (proposal := rule.propose()) is not None:
            await self._alter(epoch, rule, proposal)
        if rule.on_change is not None:
            self._serve_s = SERVE_S
            self._serve_by = math.inf
            self._decline_s = DECLINE_S
            rule.on_change()
        elif failover.has_advanced():
            # The promotion is still reading the log, so the broker is busy and does not hang.
            self._serve_by = max(self._serve_by, self._clock() + self._serve_s)
        elif self._clock() > self._serve_by and alive - {failover.own_id}:
            logger.error(
                "this broker was elected as the master, but does not serve yet, and its promotion makes no progress, so it steps down "
                "and lets the group elect again: check whether its disk is slow or hangs"
            )
            self._serve_s *= 2
            failover.resign(rule)
        if rule.stuck:
            failover.resign(rule)

    async def _alter(self, epoch: int, rule: SyncStateSet, proposal: frozenset[int]) -> None:
        """Propose a new SyncStateSet to the controller, and give `rule` the answer."""
        fields = AlterSyncStateSet(self._config.broker_name, self._failover.own_id, epoch, self._broker.now_ms())
        body = encode_body(bodies.SyncStateSet(sorted(proposal), rule.epoch))
        asked_at = self._clock()
        answer = await self._controller.ask(RequestCode.CONTROLLER_ALTER_SYNC_STATE_SET, fields, body, also=tuple(NOT_ALTERED))
        if answer.code:
            rule.refused(proposal)
            return
        told = decode_body(answer.body, bodies.SyncStateSet)
        rule.confirmed(told.sync_state_set, told.sync_state_set_epoch, asked_at)
        logger.info("the SyncStateSet of %s is now %s", self._config.broker_name, sorted(rule.members))
        self._failover.wake.set()


class ControllerLink(ControllerSession):
    """The `Elector` of controller mode: it runs a `ControllerSession` in Trio tasks. Its connections live in `nursery`."""

    def __init__(
        self, opened: OpenStore, latest_round: Latest[Round], failover: Failover, nursery: trio.Nursery, remoting: RemotingClient
    ) -> None:
        broker = opened.broker
        controller = ControllerClient(
            broker.host, nursery, broker.config.controller_addresses, failover.wake.set, broker.config.inner_credentials
        )
        super().__init__(broker.config, broker, opened.store, failover, controller, trio.current_time)
        self._opened = opened
        self._latest_round = latest_round
        self._remoting = remoting
        self._beat_now = Broadcast()

    async def transfer(self, broker_id: int) -> None:
        await self._controller.designate(*self._group, broker_id)

    def lineup(self) -> list[int]:
        """The ids of the group's brokers, sorted by their addresses.

        The order of the ids would not do, because each group gives them in the order in which its brokers came.

        The list is empty under Apache's controller, which names no addresses. It is also empty while the controller is silent: a hand-over
        would pause the sends, and then fail.
        """
        return [id for _, id in sorted(self._told.ids_by_address.items())]

    async def change_voters(self, peers: str) -> None:
        raise no_voters(self._config.broker_name)

    async def retire(self) -> None:
        """Do nothing: the controller elects when this broker's connection closes."""
        await trio.lowlevel.checkpoint()

    def on_loss(self) -> None:
        """Do nothing: each heartbeat asks `ReplicaState` first, so none is sent from now on."""

    async def own_id(self) -> int:
        """Return this broker's id. A new store waits until the controller gives it one. Raises `StoreMismatch`.

        It also finds out for how many stores the first election of a new controller is to wait.
        """
        opened = self._opened
        broker = opened.broker
        disk = broker.host.disk
        code = f"{broker.public_address};{broker.now_ms()}{broker.host.random.getrandbits(20)}"
        while (found := saved_id(disk, self._config)) is None:
            try:
                await self._failover.mark_newcomer()
                await claim_id(disk, self._config, self._controller, code)
            except (*NO_ANSWER, DiskFull) as error:
                self._complain(f"this new broker waits for an id from the controller: {error}")
                await trio.sleep(self._config.broker_heartbeat_interval / 1000)
        await remove_file(disk, CLAIM_PATH)  # a kill may have left it, and it would bring this id back to an emptied store
        await broker.inventory.written(PATH, read_file(disk, PATH) or b"")
        self._was_slave = opened.identity.role == "SLAVE" and opened.store.max_phy > 0
        self._was_member = opened.store.max_phy > 0 or not opened.group_file.is_empty
        # A master that has stopped cleanly has the group's whole log. After any other past, another store may have a better one.
        if not (opened.identity.was_master and opened.last_stop in CLEAN):
            self._awaits = await self._former_stores()
            self._awaits_until = self._clock() + COMPARE_S
        return found

    async def _former_stores(self) -> int:
        """How many stores the group had, as far as this broker can tell. 0 for a new group, and for a master that was always alone."""
        opened = self._opened
        file = opened.group_file
        # Ask before this broker registers at the name servers, because that makes them forget that the group was down.
        if not self._was_member:
            return int(await has_run(self._remoting, opened.broker.config))
        if file.is_empty:
            return 0 if opened.identity.role == "ASYNC_MASTER" else 2
        return file.known.slaves and file.known.slaves + 1

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        """Send heartbeats and ask the controller, until cancelled. Raises `ConfigError` if another running broker has this broker's id."""
        async with trio.open_nursery() as nursery:
            for address in (*self._controller.addresses, None):
                nursery.start_soon(self._send_heartbeats, address)
            task_status.started()
            while True:
                self._failover.wake.clear()
                try:
                    await self._look()
                except NO_ANSWER as error:
                    self._told = GetReplicaInfoResponse()
                    self._complain(f"the controller does not serve this broker: {error}")
                await trio.sleep(PAUSE_S)
                with trio.move_on_after(self._config.sync_broker_metadata_period / 1000):
                    await self._failover.wake.wait()

    async def _send_heartbeats(self, listed: str | None) -> None:
        """Send heartbeats to one node of the controller, whenever `_beats` allows it. Never returns.

        `listed` is the node's address in controllerAddr. None stands for a leader that this key lacks. Without heartbeats, that leader
        would take all brokers for dead.
        """
        while True:
            self._failover.on_beat()
            if self._beats and (address := listed or self._controller.unlisted):
                await self._heartbeat(address)
            with trio.move_on_after(self._config.broker_heartbeat_interval / 1000):
                await self._beat_now.wait()

    async def _heartbeat(self, address: str) -> None:
        # The controller recognizes an old copy of this store by the confirm offset.
        self._latest_round.require().replication.dispatch_deferred()
        await super()._heartbeat(address)

    def _store_id(self) -> str:
        return self._opened.identity.store_id

    def _beat_soon(self) -> None:
        self._beat_now.notify_all()

    async def _beat_everywhere(self) -> None:
        async with trio.open_nursery() as nursery:
            for address in self._controller.addresses:
                nursery.start_soon(self._heartbeat, address)

    async def _refuse_twin(self, address: str) -> None:
        if address != self._broker.public_address and await is_master(self._remoting, self._config, address):
            raise ConfigError(
                f"the running master at {address} has this broker's id {self._failover.own_id}, so this data directory is a copy of the "
                f"master's: {forget(PATH)} to get a new id"
            )

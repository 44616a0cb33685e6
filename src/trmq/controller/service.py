"""`Controller`: one controller behind the remoting protocol. Brokers, admin tools and the other controllers use the same port.

The leader decides a request when it has applied its whole log. It answers when the change is committed. If nothing changes, it answers when
a majority has confirmed that it still leads. So no answer comes from an old state.

Source: ref:ha#5.1 and #5.5.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

import attrs
import trio

from trmq.config import ControllerConfig, properties_text
from trmq.errors import ConfigError, RemoteProtocolError
from trmq.host import Address, Host
from trmq.raft.election import Timeouts
from trmq.raft.group import parse_group
from trmq.raft.node import CannotVoteYet, Node, NotLeader
from trmq.remoting import Answer, Budget, Connection, HandlerSteps, Job, Limits, Service, serve_remoting, server_budget
from trmq.remoting.audit import Change, audited, fields_in, settings_in
from trmq.remoting.authenticator import checked_user
from trmq.remoting.configured_users import ConfiguredUsers, OnlyUsers
from trmq.remoting.meter import RequestMeter
from trmq.tls import server_host
from trmq.wire.bodies import decode_in_steps, encode_body
from trmq.wire.bodies.controller import SyncStateSet
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.headers import Header
from trmq.wire.headers import controller as headers
from trmq.wire.headers.route import BrokerHeartbeat

from .decide import Decision, Rules
from .liveness import Liveness
from .settings import UPDATABLE, Settings
from .state import BrokerGroup, State
from .watch import MasterWatch

log = logging.getLogger("trmq.controller")

BODY_BYTES_MAX = 64 * 1024
"""The limit of a request's body, which is a list of ids or of broker names. It is kept in memory while its request waits."""
WITHOUT_BODY: dict[int, tuple[type[Header], Callable[[Rules, Any, float], Decision]]] = {
    RequestCode.CONTROLLER_GET_NEXT_BROKER_ID: (headers.GetNextBrokerId, Rules.next_id),
    RequestCode.CONTROLLER_APPLY_BROKER_ID: (headers.ApplyBrokerId, Rules.apply_id),
    RequestCode.CONTROLLER_REGISTER_BROKER: (headers.RegisterToController, Rules.register),
    RequestCode.CONTROLLER_ELECT_MASTER: (headers.ElectMaster, Rules.elect),
    RequestCode.CONTROLLER_GET_REPLICA_INFO: (headers.GetReplicaInfo, Rules.replica_info),
    RequestCode.CLEAN_BROKER_DATA: (headers.CleanBrokerData, Rules.clean),
}
"""Request code -> its header class and the rule that decides it, for the leader's requests that have no body."""


@attrs.define
class Heartbeats:
    """The state of a broker's connection."""

    groups: set[str] = attrs.Factory(set)
    """The broker groups whose heartbeats came on it. When it ends, their liveness changes."""


def _change_details(command: Command) -> dict[str, str] | None:
    """What the audit log says of an operator's change. None for other requests, such as a broker's own call for an election."""
    is_chosen = command.code == RequestCode.CONTROLLER_ELECT_MASTER and command.ext.get("designateElect", "").lower() == "true"
    if is_chosen or command.code in (RequestCode.CLEAN_BROKER_DATA, RequestCode.TRMQ_CHANGE_CONTROLLERS):
        return fields_in(command, ("clusterName", "brokerName", "brokerId", "brokerControllerIdsToClean", "peers"))
    return settings_in(command, (UPDATABLE,)) if command.code == RequestCode.UPDATE_CONTROLLER_CONFIG else None


def _accepted_users(host: Host, config: ControllerConfig) -> ConfiguredUsers | None:
    """The users whose requests the controller serves. None if it serves everybody. Raises `ConfigError`."""
    if config.cluster_authentication_enabled:
        config.require_inner_user("clusterAuthenticationEnabled")
        advice = "a controller serves only the operator (initAuthenticationUser) and servers (innerClientAuthenticationCredentials)"
        return ConfiguredUsers(host, config.configured_users, advice=advice, needs_stamp=config.signature_nonce_required)
    if config.controller_authentication_enabled:
        config.require_inner_user("controllerAuthenticationEnabled")
        return ConfiguredUsers(host, config.inner_users)
    return None


class Controller(Service):
    """One controller: a member of the controllers' Raft group, and the server for their requests.

    Its log is a file in the root of the host's disk. `node` exists only after `run` has begun. Raises `ConfigError` for a bad peer list.
    """

    node: Node
    _watch: MasterWatch

    def __init__(self, host: Host, config: ControllerConfig | None = None) -> None:
        self.config = config = config or ControllerConfig()
        self._users = _accepted_users(host, config)
        self._host = server_host(host, config)
        self.group = parse_group(config.controller_group, config.controller_peers, config.controller_self_id, "controllerDLeger")
        self.state = State()
        self.budget: Budget[Connection] | None = None
        """Set this to share one budget with other servers of the process."""
        self.meter: RequestMeter | None = None
        self._rules = Rules(self.state, Liveness(), config.enable_elect_unclean_master)
        self._settings = Settings(config, self._host.disk, f"controller-{self.group.me}-updated-config.json")

    async def run(self, *, task_status: trio.TaskStatus[Address] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled. `task_status.started` gets the bound address; a single controller leads by then.

        Raises `ConfigError`, `StoreLocked` or `StoreMismatch` at the start, and `DiskFull` or `DiskFailed` when its log cannot be written.
        """
        if self.group.warning:
            log.warning("%s", self.group.warning)
        name = f"controller-{self.group.me}"
        if self._host.disk.exists(f"dledger-{self.group.me}") and not self._host.disk.exists(f"{name}.log"):
            log.warning("the directory dledger-%s of Apache's controller is not read: the brokers must register again", self.group.me)
        self._host.disk.lock(f"{name}.lock")
        try:
            await self._settings.load()
            self._use_settings()
            async with trio.open_nursery() as nursery:
                await self._start_raft(nursery, f"{name}.log")
                task_status.started(await self._listen(nursery))
        finally:
            self._host.disk.unlock(f"{name}.lock")

    def _use_settings(self) -> None:
        """Put the settings into effect, after they were loaded or an admin command has changed them."""
        self.config = self._settings.config
        if (unclean := self.config.enable_elect_unclean_master) != self._rules.unclean:
            log.warning("an admin command has set %s=%s, which stays in effect after a restart", UPDATABLE, str(unclean).lower())
            self._rules.unclean = unclean

    async def _start_raft(self, nursery: trio.Nursery, path: str) -> None:
        """Open the Raft log at `path`, and start the node and the `MasterWatch`. A single controller also waits until it leads."""
        timeouts = Timeouts.of_ms(self.config.controller_election_timeout_ms)
        self.node = await Node.open(self._host, nursery, self.group, path, self.state, timeouts, self.config.inner_credentials)
        self._watch = MasterWatch(self._host, nursery, self.node, self._rules, notify=self.config.notify_broker_role_changed)
        nursery.start_soon(self.node.run, self._watch.on_change)
        nursery.start_soon(self._watch.run)
        if self.node.raft.election.members == (self.group.me,):
            await self.node.until(lambda: self.node.raft.settled)

    async def _listen(self, nursery: trio.Nursery) -> Address:
        """Start serving the port, and return the bound address."""
        config = self.config
        ip, port = self.group.addresses[self.group.me]
        limits = Limits.of(config)
        budget = self.budget or server_budget(self._host, connections_max=config.connections_max, bytes_max=config.buffer_bytes_max)
        service = self if self._users is None else OnlyUsers(self, self._users)
        serve = partial(serve_remoting, key="controllerDLegerPeers", meter=self.meter)
        bound: Address = await nursery.start(serve, self._host, service, (config.controller_bind_address or ip, port), limits, budget)
        self.group.addresses[self.group.me] = ip, bound[1]  # a single controller may have asked for a free port
        return bound

    @property
    def elections(self) -> dict[bool, int]:
        """How many elections this controller has led, by whether they gave a master."""
        return {True: self._watch.elections_with_master, False: self._watch.elections_without_master}

    def alive(self, group: BrokerGroup) -> int:
        """The number of the group's brokers whose heartbeats arrive here."""
        return sum(self._rules.liveness.alive(group, member, trio.current_time()) for member in group.members)

    # --- the `Service` protocol

    def handle(self, conn: Connection, command: Command) -> Answer:
        """Serve one request. An operator's change also goes to the audit log."""
        code = command.code
        if code == RequestCode.TRMQ_RAFT_MESSAGE:
            self.node.peers.handle(conn, command)
            return None
        if code == RequestCode.BROKER_HEARTBEAT:
            return self._heartbeat(conn, command)
        if (details := _change_details(command)) is None:
            return self._handle_rare(command)
        return audited(Change(conn, command, checked_user(command), details), partial(self._handle_rare, command))

    def _handle_rare(self, command: Command) -> Answer:
        """Serve any request other than Raft messages and heartbeats. A request that has to wait becomes a `Job`."""
        code = command.code
        if code == RequestCode.CONTROLLER_GET_METADATA_INFO:
            return self._metadata(command)
        if code == RequestCode.TRMQ_CHANGE_CONTROLLERS:
            return Job(partial(self._change_members, command, command.header(headers.ChangeControllers).peers))
        if code == RequestCode.GET_CONTROLLER_CONFIG:
            return encode_response(command, ResponseCode.SUCCESS, body=properties_text(self.config).encode())
        if code == RequestCode.UPDATE_CONTROLLER_CONFIG:
            return Job(partial(self._update_config, command))
        if code == RequestCode.CONTROLLER_REGISTER_BROKER:
            return Job(partial(self._answer, command, partial(self._register, command.header(headers.RegisterToController))))
        if code in WITHOUT_BODY:
            kind, rule = WITHOUT_BODY[code]
            return Job(partial(self._answer, command, partial(rule, self._rules, command.header(kind))))
        if code in (RequestCode.CONTROLLER_ALTER_SYNC_STATE_SET, RequestCode.CONTROLLER_GET_SYNC_STATE_DATA):
            return self._with_body(command)
        return encode_response(command, ResponseCode.REQUEST_CODE_NOT_SUPPORTED, remark=f" request type {code} not supported")

    def closed(self, conn: Connection) -> None:
        """Handle the end of a connection. Brokers whose heartbeats came on it stop being alive, and the watch checks their groups."""
        self.node.peers.closed(conn)
        for name in conn.state_of(Heartbeats).groups:
            self._rules.liveness.closed(name, conn)
            self._watch.wake.set()

    def opened(self, conn: Connection) -> None: ...

    # --- requests that every controller answers

    def _heartbeat(self, conn: Connection, command: Command) -> bytes:
        """Record a broker's heartbeat, and wake the watch if it may lead to an election. That of an unknown broker is only answered."""
        beat = command.header(BrokerHeartbeat)
        now = trio.current_time()
        liveness = self._rules.liveness
        if beat.broker_id is None:
            return encode_response(command, ResponseCode.CONTROLLER_INVALID_REQUEST, remark="the heartbeat has no brokerId")
        if (group := self.state.groups.get(beat.broker_name)) is not None:
            was_alive = liveness.alive(group, beat.broker_id, now)
            if liveness.heartbeat(group, beat, conn, now):
                conn.state_of(Heartbeats).groups.add(group.name)
                # The master's timeout ends before the watch's next check. The watch would notice the master's death too late.
                sooner = beat.broker_id == group.master and liveness.deadline(group, beat.broker_id) < self._watch.due
                if not was_alive or group.master is None or (sooner and self.node.raft.leading):
                    self._watch.wake.set()
        return encode_response(command, ResponseCode.SUCCESS)

    def _metadata(self, command: Command) -> bytes:
        """Answer with the controllers of the group and their leader, as far as this controller knows it."""
        group = self.node.peers.group
        leader = self.node.raft.election.leader
        address = group.address_text(leader) if leader is not None and leader in group.addresses else None
        awaited = ", ".join(self.node.raft.election.awaited) or None
        header = headers.GetControllerMetadataResponse(
            group=group.name,
            controller_leader_id=leader,
            controller_leader_address=address,
            is_leader=leader == group.me,
            peers=group.metadata,
            awaited=awaited,
        )
        return encode_response(command, ResponseCode.SUCCESS, header)

    async def _update_config(self, command: Command) -> bytes:
        with trio.CancelScope(shield=True):  # the caller may hang up, and the file must not differ from what is in effect
            await self._settings.change(bytes(command.body))
        self._use_settings()
        self._watch.wake.set()
        return encode_response(command, ResponseCode.SUCCESS)

    # --- requests for the leader

    def _register(self, request: headers.RegisterToController, now: float) -> Decision:
        """Decide a registration. If it succeeds, the broker does not count as alive until its next heartbeat.

        A broker that registers has restarted. Its last heartbeat may name records that it has lost, and must not win it an election.
        """
        group = self.state.groups.get(request.broker_name)
        decision = self._rules.register(request, now)
        liveness = self._rules.liveness
        if not decision.code and group is not None and (last := liveness.last(group, request.broker_id)):
            liveness.closed(group.name, last.link)
        return decision

    def _with_body(self, command: Command) -> HandlerSteps:
        """Check the size of the request's body, decode it in steps, and return the job that decides the request."""
        size_max = min(BODY_BYTES_MAX, self.config.request_body_bytes_max)
        if len(command.body) > size_max:
            remark = f"the body has {len(command.body)} bytes, requests of type {command.code} may have at most {size_max}"
            raise RemoteProtocolError(remark, ResponseCode.INVALID_PARAMETER)
        if command.code == RequestCode.CONTROLLER_GET_SYNC_STATE_DATA:
            names = yield from decode_in_steps(command.body, list[str])
            return Job(partial(self._answer, command, partial(self._rules.sync_state_data, names)))
        wanted = yield from decode_in_steps(command.body, SyncStateSet)
        return Job(partial(self._answer, command, partial(self._rules.alter, command.header(headers.AlterSyncStateSet), wanted)))

    async def _answer(self, command: Command, decide: Callable[[float], Decision]) -> bytes:
        """Call `decide(now)` on the complete state, and return the encoded answer when a quorum stands behind it.

        A change is committed first. Without a change, a quorum confirms that this controller still leads. A controller that does not lead,
        or stops leading meanwhile, answers CONTROLLER_NOT_LEADER.
        """
        try:
            await self.node.settle()
            decision = decide(self._watch.now())
            if decision.event is None:
                await self.node.confirm()
            else:
                await self.node.applied(self.node.propose(decision.event.encode()))
        except NotLeader:
            return self._not_leader(command)
        body = b"" if decision.body is None else encode_body(decision.body, quoted_keys=True)  # mqadmin 5.4 fails on bare keys
        return encode_response(command, decision.code, decision.header, remark=decision.remark, body=body)

    async def _change_members(self, command: Command, peers: str) -> bytes:
        """Change the voters of the controllers' own Raft group to `peers`, for an operator."""
        try:
            await self.node.change_members(peers)
        except NotLeader:
            return self._not_leader(command)
        except (ConfigError, CannotVoteYet) as error:
            return encode_response(command, ResponseCode.CONTROLLER_INVALID_REQUEST, remark=str(error))
        return encode_response(command, ResponseCode.SUCCESS)

    def _not_leader(self, command: Command) -> bytes:
        remark = f"controller {self.group.me} is not the leader: ask any controller for the leader's address"
        return encode_response(command, ResponseCode.CONTROLLER_NOT_LEADER, remark=remark)

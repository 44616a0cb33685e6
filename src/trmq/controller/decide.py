"""The controller's answer to each request, and the change that must be committed before the answer is sent.

This module has no I/O: `service.Controller` calls it, and commits the change through Raft. *The set* is a group's SyncStateSet. A broker
that starts for the first time asks for an id (`next_id`), and claims it (`apply_id`). At each start it registers (`register`).

Source: ref:ha#5.1, #5.2, #5.3 and #5.4.
"""

from __future__ import annotations

from typing import NamedTuple

import attrs
from msgspec.structs import replace

from trmq.raft.election import COMPARE_S
from trmq.wire.bodies import Body
from trmq.wire.bodies.controller import BrokerReplicasInfo, ElectedMaster, ReplicaIdentity, ReplicasInfo, SyncStateSet
from trmq.wire.bodies.route import MemberGroup
from trmq.wire.codes import ResponseCode as Code
from trmq.wire.headers import Header
from trmq.wire.headers import controller as headers

from .elect import Elector
from .liveness import Liveness
from .state import BrokerGroup, Event, Member, State

# With these three limits, a snapshot of the state fits into one frame.
BROKERS_MAX = 4096
"""The most brokers of all groups together."""
MEMBERS_MAX = 32
"""The most brokers of one group."""
TEXT_MAX = 255
"""The most bytes of a name or an address."""

ID_MAX = 1 << 31
UNKNOWN_STORE = "?"
"""The store id of a broker that has claimed its former broker id, and has not registered yet."""


class Decision(NamedTuple):
    """The answer to a request. `event` is the change that must be committed before the answer is sent, if there is one."""

    header: Header | None = None
    body: Body | None = None
    event: Event | None = None
    code: int = Code.SUCCESS
    remark: str | None = None


def refusal(code: int, remark: str) -> Decision:
    return Decision(code=code, remark=remark)


def set_of(group: BrokerGroup) -> SyncStateSet:
    return SyncStateSet(list(group.in_sync), group.set_epoch)


@attrs.define
class Rules:
    """Decides the controller's requests, with one method for each. `unclean` allows a master from outside the set.

    It reads the state, and never changes it. The state must have every entry of the log.
    """

    state: State
    liveness: Liveness
    unclean: bool

    def elector(self, group: BrokerGroup, now: float) -> Elector:
        return Elector(group, self.liveness, now, self.unclean)

    def _event(self, group: BrokerGroup) -> Event | None:
        """The event that stores this value of the group. None if the state has that value already."""
        return None if group == self.state.groups.get(group.name) else Event(group.name, group)

    # --- ids and addresses

    def next_id(self, request: headers.GetNextBrokerId, now: float) -> Decision:
        """Suggest an id to a broker that has none: its former one (`_former_id`), or the group's next one. This reserves nothing."""
        group = self.state.groups.get(request.broker_name)
        id = (_former_id(group, request.trmq_address) or group.next_id) if group else 1
        return Decision(headers.GetNextBrokerIdResponse(id, request.cluster_name, request.broker_name))

    def apply_id(self, request: headers.ApplyBrokerId, now: float) -> Decision:
        """Give the broker the id that it claims, unless another broker has it. The first broker creates the group, with the id 1.

        The check code identifies the claim, and begins with the broker's address. A second claim with the same code changes nothing.
        """
        name = request.broker_name
        id = request.applied_broker_id
        check_code = request.register_check_code
        group = self.state.groups.get(name) or BrokerGroup(name, request.cluster_name)
        if problem := _bad_names(group, request.cluster_name, check_code):
            return problem
        if id not in group.members:
            if not 1 <= id < ID_MAX or (name not in self.state.groups and id != 1):
                return refusal(
                    Code.CONTROLLER_BROKER_ID_INVALID, f"the id {id} cannot be assigned in broker group {name}: ask for the next id"
                )
            # The group is full. Make room by dropping the old ids of brokers whose stores were wiped.
            if len(group.members) >= MEMBERS_MAX:
                group = replace(group, members=self.elector(group, now).present)
            if len(group.members) >= MEMBERS_MAX or self.state.brokers >= BROKERS_MAX:
                limits = f"the controller stores at most {MEMBERS_MAX} brokers of one name and {BROKERS_MAX} in all"
                return refusal(Code.CONTROLLER_INVALID_REQUEST, f"{limits}: remove old ids with cleanBrokerMetadata")
            members = group.members | {id: Member(check_code.partition(";")[0], check_code)}
            group = replace(group, members=members, next_id=max(group.next_id, id + 1))
        # The id belongs to another claim. Only a broker with a wiped store at the same address may take it, once the old one is dead.
        elif group.members[id].check_code != check_code:
            address = check_code.partition(";")[0]
            if id != _former_id(group, address):
                return refusal(Code.CONTROLLER_BROKER_ID_INVALID, f"another broker of {name} has the id {id}: ask for the next id")
            if id == group.master or not self.liveness.dead(group, id, now):
                return _still_runs(address)
            group = _with_other_store(group, id, Member(address, check_code, UNKNOWN_STORE))
        return Decision(headers.ApplyBrokerIdResponse(request.cluster_name, name), event=self._event(group))

    def register(self, request: headers.RegisterToController, now: float) -> Decision:
        """Record the address and the store of a starting broker, and tell it the master and the set.

        A broker registers once, at its start. So a master that registers has restarted, and may have lost the end of its log. It must not
        go on in its epoch: another member of the set takes over, if one is alive.
        """
        name = request.broker_name
        id = request.broker_id
        address = request.broker_address
        group = self.state.groups.get(name)
        if group is None or id not in group.members:
            return _unregistered(name, id)
        if problem := _bad_names(group, request.cluster_name, address, request.trmq_store or UNKNOWN_STORE):
            return problem
        elector = self.elector(group, now)
        old = group.members[id]
        if old.address != address and (problem := _bad_move(elector, request)):
            return problem
        has_master = elector.has_master
        new = replace(old, address=address, store=request.trmq_store or old.store)
        is_other_store = old.store not in ("", new.store)
        if group.master == id:
            # The master's id comes with another store. The broker with the original store may still serve as the master.
            if is_other_store:
                return _still_runs(old.address)
            others = set(group.in_sync) - {id}
            # The group stays without a master while a silent member may have the best log, or while the logs are still being compared.
            group = elector.led_by(None if others & set(elector.awaited) or now < elector.compares_until(others) else elector.best(others))
            has_master = group.master is not None
        group = _with_other_store(group, id, new) if is_other_store else replace(group, members=group.members | {id: new})
        master = (group.master, group.master_address, group.master_epoch, group.set_epoch) if has_master else ()
        return Decision(headers.RegisterToControllerResponse(group.cluster, name, *master), set_of(group), self._event(group))

    def clean(self, request: headers.CleanBrokerData, now: float) -> Decision:
        """Remove the listed broker ids for an operator, or the whole group if the list is empty.

        A broker that is not known to be dead is removed only with `cleanLivingBroker`.
        """
        name = request.broker_name
        text = request.broker_controller_ids_to_clean or ""
        code = Code.CONTROLLER_INVALID_CLEAN_BROKER_METADATA
        group = self.state.groups.get(name)
        if group is None:
            return refusal(code, f"the controller knows no broker group {name}")
        words = text[:TEXT_MAX].replace(";", " ").split()
        if len(text) > TEXT_MAX or not all(word.isdecimal() for word in words) or (text.strip() and not words):
            return refusal(code, "brokerControllerIdsToClean is not a list of ids: write it as 1;2")
        elector = self.elector(group, now)
        ids = {int(word) for word in words} or set(group.members)
        living = sorted(id for id in ids & group.members.keys() if not elector.dead(id))
        if living and not request.is_clean_living_broker:
            return refusal(code, f"broker {living[0]} of {name} is still alive: stop it first, or set cleanLivingBroker")
        if not words:
            return Decision(event=Event(name, None))
        if group.master in ids:
            group = elector.led_by(None)
        if ids.intersection(group.in_sync):
            group = replace(group, in_sync=tuple(id for id in group.in_sync if id not in ids), set_epoch=group.set_epoch + 1)
        return Decision(event=self._event(replace(group, members={id: one for id, one in group.members.items() if id not in ids})))

    # --- the master and its set

    def elect(self, request: headers.ElectMaster, now: float) -> Decision:
        """Elect a master at the request of a broker or an operator.

        With `designate_elect`, an operator has chosen the broker `broker_id`, which may replace a live master. Otherwise `broker_id` is the
        broker that asks, and a live master stays. The id -1 names no broker.
        """
        name = request.broker_name
        id = request.broker_id
        group = self.state.groups.get(name)
        if group is None or (id != -1 and id not in group.members):
            return _unregistered(name, id)
        elector = self.elector(group, now)
        # This is the group's first election at this controller, so there is no set to choose from.
        if not group.master_epoch:
            # The group is older than the controller's state. A store that has not reported yet may be the last master's.
            if id != -1 and not request.designate_elect and (count := elector.missing(request.trmq_awaits)):
                remedy = f"start them within {COMPARE_S:g} s, or choose the broker with the newest log with `trmq ha elect ADDRESS`"
                waits = f"{name} ran before this controller knew it, and {count} of its brokers have not reported their logs"
                return refusal(Code.CONTROLLER_ELECT_MASTER_FAILED, f"{waits}: {remedy}")
            winner = elector.best(group.members) if id == -1 else id if request.designate_elect else elector.founder(id)
        elif elector.has_master and (id in (-1, group.master) or not request.designate_elect):
            return _elected(group)._replace(code=Code.CONTROLLER_MASTER_STILL_EXIST, remark=f"broker {group.master} stays master of {name}")
        elif request.designate_elect and id != -1:
            winner = id if elector.may_lead(id) else None
        else:
            winner = elector.successor()
        if winner is None:
            code = Code.CONTROLLER_MASTER_NOT_AVAILABLE if id == -1 else Code.CONTROLLER_ELECT_MASTER_FAILED
            return refusal(
                code, f"{name} gets no new master: a candidate must be alive, caught up, and in the SyncStateSet {list(group.in_sync)}"
            )
        group = replace(elector.led_by(winner), designated=request.designate_elect)
        return _elected(group)._replace(event=self._event(group))

    def alter(self, request: headers.AlterSyncStateSet, wanted: SyncStateSet, now: float) -> Decision:
        """Replace the set by the one that the master proposes.

        Only the present master may do so, with the present master epoch and set epoch. A broker that joins the set must not be dead.
        """
        name = request.broker_name
        ids = set(wanted.sync_state_set)
        group = self.state.groups.get(name)
        if group is None:
            return refusal(Code.CONTROLLER_ALTER_SYNC_STATE_SET_FAILED, f"the controller knows no broker group {name}")
        if group.master != request.master_broker_id:
            return refusal(Code.CONTROLLER_INVALID_MASTER, f"broker {request.master_broker_id} is not the master of {name}")
        if group.master_epoch != request.master_epoch:
            return refusal(
                Code.CONTROLLER_FENCED_MASTER_EPOCH,
                f"the master epoch of {name} is {group.master_epoch}, but the request has {request.master_epoch}",
            )
        if group.set_epoch != wanted.sync_state_set_epoch:
            return refusal(
                Code.CONTROLLER_FENCED_SYNC_STATE_SET_EPOCH,
                f"the epoch of the SyncStateSet of {name} is {group.set_epoch}, but the request has {wanted.sync_state_set_epoch}",
            )
        if ids == set(group.in_sync) or group.master not in ids:
            return refusal(
                Code.CONTROLLER_ALTER_SYNC_STATE_SET_FAILED,
                "the new SyncStateSet must differ from the present one, and must contain the master",
            )
        if unknown := ids - group.members.keys():
            return refusal(Code.CONTROLLER_INVALID_REPLICAS, f"{name} has no broker {min(unknown)}")
        if dead := [id for id in ids if id not in group.in_sync and self.liveness.dead(group, id, now)]:
            return refusal(Code.CONTROLLER_BROKER_NOT_ALIVE, f"broker {min(dead)} of {name} sends no heartbeats to the controller")
        # A slave has a new store, and the master may have seen only its former one catch up. The slave would join without the records.
        if empty := [id for id in ids if id not in group.in_sync and not self.elector(group, now).has_joined(id)]:
            return refusal(
                Code.CONTROLLER_BROKER_NOT_ALIVE, f"broker {min(empty)} of {name} has a new data directory, and reports no record yet"
            )
        group = replace(group, in_sync=tuple(sorted(ids)), set_epoch=group.set_epoch + 1)
        return Decision(headers.AlterSyncStateSetResponse(group.set_epoch), set_of(group), self._event(group))

    # --- questions

    def replica_info(self, request: headers.GetReplicaInfo, now: float) -> Decision:
        """Tell a broker the master and the set of its group.

        For trmq's brokers, the header also lists the live trmq members of the set, and the addresses of all trmq members.
        """
        group = self.state.groups.get(request.broker_name)
        if group is None:
            return refusal(Code.CONTROLLER_BROKER_METADATA_NOT_EXIST, f"the controller knows no broker group {request.broker_name}")
        elector = self.elector(group, now)
        alive = ";".join(str(id) for id in group.in_sync if elector.alive(id) and elector.keeps_set(id))
        addresses = ";".join(f"{id}-{member.address}" for id, member in group.members.items() if member.store)
        header = headers.GetReplicaInfoResponse(group.master, group.master_address, group.master_epoch, alive or None, addresses or None)
        return Decision(header, set_of(group))

    def sync_state_data(self, names: list[str], now: float) -> Decision:
        """Describe the master and the replicas of these groups, for admin tools. Unknown names are left out."""
        table = {}
        for group in [self.state.groups[name] for name in sorted(self.state.groups.keys() & names)]:
            info = table[group.name] = ReplicasInfo(group.master, group.master_address, group.master_epoch, group.set_epoch)
            for id, member in sorted(self.elector(group, now).present.items()):
                replicas = info.in_sync_replicas if id in group.in_sync else info.not_in_sync_replicas
                replicas.append(ReplicaIdentity(group.name, id, member.address, self.liveness.alive(group, id, now)))
        return Decision(body=BrokerReplicasInfo(table))


def _elected(group: BrokerGroup) -> Decision:
    """The answer to an election request, with the group's master, set and members."""
    members = MemberGroup({id: member.address for id, member in group.members.items()}, group.name, group.cluster)
    header = headers.ElectMasterResponse(group.master, group.master_address, group.master_epoch, group.set_epoch)
    return Decision(header, ElectedMaster(list(group.in_sync), members))


def _former_id(group: BrokerGroup, address: str | None) -> int | None:
    """The id that a trmq broker at this address gets again after its store was wiped, or None.

    The id of the set's only member is not given again, because its store may only be out of reach for a time.
    """
    id = max((id for id, member in group.members.items() if member.address == address and member.store), default=None)
    return None if group.in_sync == (id,) else id


def _with_other_store(group: BrokerGroup, id: int, member: Member) -> BrokerGroup:
    """The group after the broker `id` has come with another store. The broker leaves the set.

    Its place in the set was a statement about the former store. The set's new epoch also makes `alter` refuse a proposal that is under way.
    """
    members = group.members | {id: replace(member, replaced=True)}
    in_sync = tuple(one for one in group.in_sync if one != id)
    return replace(group, members=members, in_sync=in_sync, set_epoch=group.set_epoch + 1)


def _bad_move(elector: Elector, request: headers.RegisterToController) -> Decision | None:
    """The refusal for a broker that registers its id from a new address, or None if it may do so.

    A store at a new address may be a copy. So the broker at the old address must be dead. A trmq broker gets the id only if it reports
    itself as rebooted from now on. An election then prefers the members that have not rebooted.
    """
    id = request.broker_id
    group = elector.group
    address = group.members[id].address
    if_copy = "if this data directory is a copy, run `trmq store forget STORE brokerIdentity`"
    taken = f"the broker at {address} has the id {id} of {group.name}"
    if elector.alive(id):
        return refusal(Code.CONTROLLER_BROKER_ID_INVALID, f"{taken}: {if_copy}; if the broker has moved, stop the old one")
    if not elector.dead(id):
        return _still_runs(address)
    # The broker does not report the end of its log (Apache's never does), so nothing more can be checked.
    if request.trmq_max_offset is None:
        return None
    if id in group.in_sync and elector.is_old_copy(id, request.trmq_max_offset, bool(request.trmq_rebooted)):
        remedy = f"{if_copy}; otherwise this broker joins when a master has dropped that id from its SyncStateSet"
        return refusal(Code.SYSTEM_BUSY, f"{taken}, and may have a longer log: {remedy}")
    return None if request.trmq_rebooted else refusal(Code.CONTROLLER_INVALID_REPLICAS, f"{taken}: register again with trmqRebooted")


def _still_runs(address: str) -> Decision:
    return refusal(Code.SYSTEM_BUSY, f"another broker at {address} may still run: if this lasts, stop it, or correct brokerIP1")


def _unregistered(name: str, id: int) -> Decision:
    remedy = "a broker gets a new id when its file brokerIdentity is removed"
    return refusal(Code.CONTROLLER_BROKER_NEED_TO_BE_REGISTERED, f"the controller knows no broker {id} of {name}: {remedy}")


def _bad_names(group: BrokerGroup, cluster: str, *texts: str) -> Decision | None:
    """The refusal for a name or text that is empty or too long, or for another cluster than the group's. None if all are good."""
    if not all(0 < len(text.encode()) <= TEXT_MAX for text in (group.name, cluster, *texts)):
        return refusal(Code.CONTROLLER_INVALID_REQUEST, f"a name, an address or a check code must have 1 to {TEXT_MAX} bytes")
    if cluster != group.cluster:
        return refusal(Code.CONTROLLER_INVALID_REQUEST, f"{group.name} belongs to the cluster {group.cluster}: choose another brokerName")
    return None

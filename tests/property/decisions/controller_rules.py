"""The controller's rules, without Raft or a network. Hypothesis plays the brokers and the operator, and many requests are stale.

The controller looks at the group after a request if `looks` says so, and each second while time passes. So several changes can come
between two looks.
"""

from __future__ import annotations

from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from property.machine import Machine
from simulated.controller.desk import TIMEOUT_S, Desk
from trmq.controller.liveness import Liveness
from trmq.wire.headers.controller import GetNextBrokerId
from trmq_specs import CONTROLLER
from trmq_specs.controller import SETTLES_S, ControllerStarted, GroupLeftAlone, LogDescribed
from trmq_specs.history import BrokerHeard, GroupDecided, History, IdClaimed, IdRemoved, SetProposed

BROKERS = st.sampled_from(["the master", 0, 1, 2, 3])
"""A number is a place in the list of the group's brokers."""
POSITIONS = st.sampled_from([(behind, end) for behind in (0, 0, 0, 1, -2) for end in (5, 9, 0, 1 << 31, 1 << 40)])
"""How far the last epoch of a log is behind the group's, and the end of that log."""
LOOKS = st.sampled_from([True, True, False])


class ApacheBrokers(Machine):
    """Their heartbeats have only the epoch and the end of the log."""

    ALWAYS = {
        "An id belongs to one broker": ("P-CTL-1",),
        "Stale requests change nothing": ("P-CTL-2", "P-CTL-3"),
        "The best live member wins": ("P-CTL-4", "P-CTL-8"),
        "A live master stays": ("P-CTL-6",),
    }
    IN_THE_END = {"A group with a live member has a master": ("P-CTL-5",)}
    CLAUSES = CONTROLLER

    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self.desk, self.events = Desk(), []
        self.running = dict.fromkeys(self.group.members, (0, 0))
        """The position of each broker that sends heartbeats."""
        self.expires, self.linked_at = {}, {}
        for id, member in self.group.members.items():
            self.events.append(IdClaimed(id, member.check_code, offered=True, granted=True))

    @initialize(whole=st.sampled_from([True, True, False]))
    def start(self, whole):
        self.beat_all()
        if whole:
            self.desk.alter([1, 2, 3])
        self.decided(looks=False)

    # --- brokers

    @rule(broker=BROKERS, position=POSITIONS, looks=LOOKS)
    def report_a_log(self, broker, position, looks):
        id, (behind, end) = self.id_of(broker), position
        self.running[id] = max(0, self.group.master_epoch - behind), end
        self.beat(id)
        self.decided(looks)

    @rule(broker=BROKERS, silently=st.booleans(), looks=LOOKS)
    def die(self, broker, silently, looks):
        self.running.pop(id := self.id_of(broker), None)
        if not silently:
            self.hang_up(id)
        self.decided(looks)

    @rule(broker=BROKERS, looks=LOOKS)
    def restart(self, broker, looks):
        self.hang_up(id := self.id_of(broker))
        self.desk.register(id, f"b{id}:1")
        self.decided(looks=False)
        self.running.setdefault(id, (self.group.master_epoch, 5))
        self.beat(id)
        self.decided(looks)

    @rule(
        sender=st.sampled_from(["the master"] * 4 + [0, 1]),
        stale=st.sampled_from([(0, 0)] * 4 + [(1, 0), (0, 1)]),
        without=st.sampled_from([None, None, 0, 1, 2]),
    )
    def propose_a_set(self, sender, stale, without):
        group, id = self.group, self.id_of(sender)
        epochs = group.master_epoch - stale[0], group.set_epoch - stale[1]
        wanted = [one for at, one in enumerate(group.members) if one in (id, group.master) or (one in self.running and at != without)]
        self.events.append(SetProposed(id, *epochs, accepted=self.desk.alter(wanted, id, *epochs) == 0))
        self.decided(looks=False)

    @rule(broker=BROKERS, by_an_operator=st.booleans())
    def ask_for_an_election(self, broker, by_an_operator):
        self.desk.elect(self.id_of(broker), designate=by_an_operator)
        self.decided(looks=False, designated=by_an_operator)

    @rule(broker=st.sampled_from([None, None, 0, 1, 3]), store=st.sampled_from([0, 1]))
    def claim_an_id(self, broker, store):
        """None asks for the next one."""
        id = self.desk.rules.next_id(GetNextBrokerId("c", "g"), 0).header.next_broker_id if broker is None else self.id_of(broker)
        code = f"b{id}:1;{store}"
        self.events.append(IdClaimed(id, code, offered=broker is None, granted=self.desk.apply_id(id, code) == 0))
        self.decided(looks=False)

    # --- the operator, the controller and the clock

    @precondition(lambda self: len(self.group.members) > 3)
    @rule(broker=st.sampled_from(["the master", 1, -1]))
    def remove_a_broker(self, broker):
        id = self.id_of(broker)
        assert self.desk.clean(str(id), living=True) == 0
        self.running.pop(id, None)
        self.expires.pop(id, None)
        self.events.append(IdRemoved(id))
        self.decided(looks=False)

    @rule(first=BROKERS, its_link_breaks=st.booleans())
    def restart_the_controller(self, first, its_link_breaks):
        """One broker finds it before the others do. If that one is the master and hangs up, an election is due at once."""
        rules, id = self.desk.rules, self.id_of(first)
        rules.liveness = Liveness()
        rules.liveness.begin(self.desk.now)
        self.expires, self.linked_at = {}, {}
        self.events.append(ControllerStarted(self.desk.now + TIMEOUT_S))
        if id in self.running:
            self.beat(id)
            if its_link_breaks:
                self.hang_up(id)
        self.decided(looks=True)

    @rule(seconds=st.sampled_from([1, 3, 1, 28]))
    def let_time_pass(self, seconds):
        for _ in range(seconds):
            self.desk.now += 1
            for id in [id for id, time in self.expires.items() if time <= self.desk.now]:
                del self.expires[id]
                self.events.append(BrokerHeard(id, None))
            self.beat_all()
            self.look()

    def heal(self):
        """The dead stay dead."""
        self.let_time_pass(int(SETTLES_S))
        self.events.append(GroupLeftAlone())

    def history(self):
        return History(tuple(self.events))

    # --- helpers

    @property
    def group(self):
        return self.desk.group

    def id_of(self, broker):
        ids = list(self.group.members)
        return (self.group.master or ids[0]) if broker == "the master" else ids[broker % len(ids)]

    def beat_all(self):
        for id in self.running:
            self.beat(id)

    def beat(self, id, **fields):
        self.desk.beat(id, *self.running[id], **fields)
        self.expires[id] = self.desk.now + TIMEOUT_S
        self.events.append(BrokerHeard(id, self.running[id]))

    def hang_up(self, id):
        self.desk.kill(id)
        self.linked_at.pop(id, None)
        if self.expires.pop(id, None) is not None:
            self.events.append(BrokerHeard(id, None))

    def look(self):
        before = self.group
        self.desk.repair()
        if self.group is not before:
            self.decided(looks=False)

    def decided(self, looks, designated=False):
        group = self.group
        self.events.append(GroupDecided(group.master, group.master_epoch, group.set_epoch, group.in_sync, designated, self.desk.now))
        if looks:
            self.look()


class TrmqBrokers(ApacheBrokers):
    """Their heartbeats also tell of a reboot, of a full disk, and of the start of the log. So P-CTL-7 has the place of P-CTL-4."""

    ALWAYS = ApacheBrokers.ALWAYS | {"The best live member wins": ("P-CTL-7", "P-CTL-8")}
    CLAUSES = tuple(id for id in CONTROLLER if id != "P-CTL-4")

    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self.starts, self.rooms, self.rebooted, self.all_ack = {}, {}, set(), True
        self.known_epochs = {}
        """Of the brokers that have not asked the controller since."""

    @initialize(all_ack=st.sampled_from([True, True, False]))
    def configure(self, all_ack):
        self.all_ack = all_ack

    @rule(broker=BROKERS, start=st.sampled_from([0, 3, 5, 7]), has_room=st.sampled_from([True, True, False, None]), looks=LOOKS)
    def report_a_disk(self, broker, start, has_room, looks):
        id = self.id_of(broker)
        self.starts[id], self.rooms[id] = start, has_room
        if id in self.running:
            self.beat(id)
        self.decided(looks)

    @rule(down=st.sampled_from([(0,), (1,), (2,), (0, 1), (0, 1, 2, 3)]), stays_down=st.sampled_from([None, 0, 1]), looks=LOOKS)
    def cut_the_power(self, down, stays_down, looks):
        for id in dict.fromkeys(map(self.id_of, down)):
            self.hang_up(id)
            self.rebooted.add(id)
            self.known_epochs[id] = self.group.master_epoch
        for broker in down:
            if broker == stays_down:
                self.running.pop(self.id_of(broker), None)
            else:
                self.restart(broker, looks)

    @rule(caught_up=st.booleans())
    def fill_the_masters_disk(self, caught_up):
        """The group is left alone, and then the disk has room again."""
        if caught_up:
            self.catch_up()
        self.rooms[master := self.id_of("the master")] = False
        self.heal()
        self.report_a_disk(list(self.group.members).index(master), self.starts.get(master, 0), has_room=True, looks=True)

    @rule()
    def catch_up(self):
        """The running brokers copy the master's log."""
        if (master := self.group.master) in self.running:
            self.running = dict.fromkeys(self.running, (self.group.master_epoch, max(9, self.running[master][1])))
            self.rebooted -= set(self.running)
            self.beat_all()
        self.decided(looks=True)

    def look(self):
        super().look()
        self.known_epochs.clear()

    def beat(self, id):
        start, rebooted, has_room = min(self.starts.get(id, 0), self.running[id][1]), id in self.rebooted, self.rooms.get(id, True)
        known, since = self.known_epochs.get(id, self.group.master_epoch), self.linked_at.setdefault(id, self.desk.now)
        fields = {"trmq_min_offset": start, "trmq_rebooted": rebooted, "trmq_all_ack": self.all_ack, "trmq_has_room": has_room}
        super().beat(id, trmq=True, trmq_known_epoch=known, **fields)
        self.events.append(LogDescribed(id, start, rebooted, self.all_ack, has_room, known, since))

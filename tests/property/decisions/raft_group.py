"""A group of bare `Raft`s: one leader and one log, in any order of messages, writes, timeouts and crashes.

Each step ends with `then`, which says how far the group runs on: some single steps, some seconds, or to a moment such as "a vote".
So the next fault can strike just after that vote, and at the member that gave it.
"""

from __future__ import annotations

from contextlib import ExitStack
from unittest import mock

from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from property.decisions.raft_drills import calm_down, drill, links_between
from property.machine import SEEDS, Machine
from simulated.raft.storm import MOMENTS, Storm
from trmq.raft import core
from trmq_specs import RAFT

NAMES = "abcde"
MEMBERS = st.sampled_from(["the leader", "the last to act", *NAMES, "the leader"])
THEN = st.sampled_from([0.2, 0, 1, 3, *MOMENTS, 0.2, 2.5])
"""An integer counts steps, and a float seconds."""
PLACES = st.sampled_from([*range(1, 9), 11, 15, 20, 30, 45])
"""A message of a list, counted from its end."""
MOMENT_S = 2.5


class RaftGroup(Machine):
    ALWAYS = {
        "A term has one leader": ("P-RAFT-1", "P-RAFT-2", "P-RAFT-9"),
        "Only what a majority has saved is committed": ("P-RAFT-6", "P-RAFT-8"),
        "A committed entry is never lost or changed": ("P-RAFT-3", "P-RAFT-4", "P-RAFT-5"),
        "A deposed leader is not confirmed": ("P-RAFT-10",),
    }
    IN_THE_END = {"The group recovers": ("P-RAFT-7",), "It changes its leader when it must, and only then": ("P-RAFT-11", "P-RAFT-12")}
    CLAUSES = RAFT

    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self.patches = ExitStack()

    @initialize(
        seed=SEEDS,
        size=st.sampled_from([3, 3, 3, 3, 5, 4, 2, 1]),
        changing=st.sampled_from([False, False, True]),
        entries_max=st.sampled_from([core.ENTRIES_MAX, 1]),
        then=st.sampled_from([1.0, 1.0, "a vote", 3]),
    )
    def start(self, seed, size, changing, entries_max, then):
        """A run either changes the members or wipes disks: a wiped member would need the current list.

        With one entry in a message, a follower gets a new leader's old entries without its first own one.
        """
        self.patches.enter_context(mock.patch.object(core, "ENTRIES_MAX", entries_max))
        self.storm = Storm(seed, NAMES[:size], NAMES if changing else NAMES[:size])
        self.changing, self.last_to_act = changing, "a"
        self.go_on(then)

    # --- the application and the operator

    @rule(count=st.sampled_from([1, 2, 3]), then=THEN)
    def propose(self, count, then):
        """At each member that takes itself for the leader. It also checks its role, as the controller does before an answer."""
        for name in self.storm.leaders:
            for _ in range(count):
                self.storm.propose(name)
            self.storm.check_lead(name)
        self.go_on(then)

    @rule(member=MEMBERS, then=THEN)
    def compact(self, member, then):
        running = self.storm.up.get(self.name_of(member))
        if running is not None and running.writing is None:
            running.raft.compact(running.state)
        self.go_on(then)

    @rule(heir=MEMBERS, then=THEN)
    def transfer(self, heir, then):
        for name in self.storm.leaders:
            self.storm.raft(name).election.transfer(self.name_of(heir), self.storm.now)
        self.go_on(then)

    @precondition(lambda self: self.changing)
    @rule(members=st.sampled_from(["a", "b", "c", "d", "e", "de", "bc", "cd", "ab"]), then=THEN)
    def add_or_remove(self, members, then):
        """The leader must refuse the second change while the first is open."""
        for raft in map(self.storm.raft, self.storm.leaders):
            for name in members:
                raft.change_members(set(raft.election.members) ^ {name})
        self.go_on(then)

    # --- single messages, writes and timeouts

    @rule(fate=st.sampled_from(["lost", "held"]), then=THEN)
    def take_the_next_message(self, fate, then):
        message = self.storm.take_next_message()
        if message is not None and fate == "held":
            self.storm.held.append(message)
        self.go_on(then)

    @precondition(lambda self: self.storm.held)
    @rule(place=PLACES, then=THEN)
    def deliver_a_held_message(self, place, then):
        self.storm.deliver(self.storm.held.pop(-place % len(self.storm.held)))
        self.go_on(then)

    @precondition(lambda self: self.storm.sent)
    @rule(place=PLACES, count=st.sampled_from([1, 4, 45]), backwards=st.booleans(), then=THEN)
    def repeat_old_messages(self, place, count, backwards, then):
        messages = self.storm.sent[-max(place, count) :][:count]
        for message in reversed(messages) if backwards else messages:
            self.storm.deliver(message)
        self.go_on(then)

    @rule(member=MEMBERS, then=THEN)
    def finish_one_write(self, member, then):
        """The member's next writes wait for this step, or for `mend`."""
        self.storm.stalled.add(name := self.name_of(member))
        self.storm.finish_write(name)
        self.go_on(then)

    @rule(member=MEMBERS, then=THEN)
    def time_out(self, member, then):
        self.hurry(self.name_of(member))
        self.go_on(then)

    # --- faults

    @rule(member=MEMBERS, write_lands=st.booleans(), after=st.sampled_from(["restarts", "is missed", "is silent"]), then=THEN)
    def crash(self, member, write_lands, after, then):
        self.storm.crash(name := self.name_of(member), write_lands=write_lands)
        if after != "is silent":
            self.storm.report_lost(name)
        if after == "restarts":
            self.storm.start(name)
        self.go_on(then)

    @precondition(lambda self: not self.changing and len(self.storm.names) > 1 and self.all_have_their_data())
    @rule(member=MEMBERS, leader_fails=st.booleans(), then=THEN)
    def lose_a_disk(self, member, leader_fails, then):
        """If the leader restarts too, the wiped member votes before it has a log."""
        for name in self.storm.leaders if leader_fails else ():
            self.restart(name)
        self.storm.wipe(name := self.name_of(member))
        self.restart(name)
        self.last_to_act = name
        self.go_on(then)

    @rule(sender=MEMBERS, to=MEMBERS, holds=st.booleans(), then=THEN)
    def block_a_link(self, sender, to, holds, then):
        (self.storm.holding if holds else self.storm.cuts).add((self.name_of(sender), self.name_of(to)))
        self.go_on(then)

    @rule(member=MEMBERS, holds=st.booleans(), then=THEN)
    def isolate(self, member, holds, then):
        """This ends the earlier faults of links."""
        links = links_between(self.name_of(member), self.storm.names)
        self.storm.holding, self.storm.cuts = (links, set()) if holds else (set(), links)
        self.go_on(then)

    @rule(late_messages=st.booleans(), then=THEN)
    def mend(self, late_messages, then):
        self.end_faults(late_messages)
        self.go_on(then)

    # --- compound steps

    @rule(heir=MEMBERS, then=THEN)
    def depose(self, heir, then):
        """The leader is cut off with an entry that only it has. The others elect, and `heir` campaigns first."""
        storm, heir = self.storm, self.name_of(heir)
        self.end_faults(late_messages=False)
        for name in storm.leaders[:1]:
            storm.propose(name)
            storm.holding = links_between(name, storm.names)
            storm.report_lost(name)
        self.hurry(heir)
        self.go_on("a new leader")
        self.go_on(then)

    @rule(member=MEMBERS, compacts=st.booleans(), then=THEN)
    def leave_behind(self, member, compacts, then):
        """A member misses some entries, and returns. If the others have compacted their logs, it needs a snapshot."""
        self.end_faults(late_messages=False)
        self.isolate(member, holds=False, then=0)
        self.propose(2, then=0.2)
        for name in self.storm.names if compacts else ():
            self.compact(name, then=0)
        self.end_faults(late_messages=False)
        self.propose(1, then)

    @rule(one=MEMBERS, other=MEMBERS, then=THEN)
    def race(self, one, other, then):
        """The leader restarts. Two members that cannot hear each other campaign at once."""
        one, other = self.name_of(one), self.name_of(other)
        self.end_faults(late_messages=False)
        self.storm.holding = links_between(one, other)
        for name in self.storm.leaders:
            self.restart(name)
        self.hurry(one)
        self.hurry(other)
        self.go_on(then)

    # --- the end

    def heal(self):
        self.end_faults(late_messages=True)
        if calm_down(self.storm):
            drill(self.storm)

    def history(self):
        return self.storm.history()

    def teardown(self):
        with self.patches:
            if hasattr(self, "storm"):
                super().teardown()

    # --- helpers

    def go_on(self, then):
        storm = self.storm
        if isinstance(then, str):
            storm.run(MOMENT_S, lambda: then in storm.moments)
            self.last_to_act = storm.moments.get(then, self.last_to_act)
        elif isinstance(then, int):
            storm.run(MOMENT_S, steps=then)
        else:
            storm.run(then)

    def name_of(self, member):
        names = self.storm.names
        if member in NAMES:
            return names[NAMES.index(member) % len(names)]
        leaders = self.storm.leaders
        return leaders[0] if member == "the leader" and leaders else self.last_to_act

    def all_have_their_data(self):
        return all(disk is not None and disk.vote.floor is None for disk in self.storm.disks.values())

    def hurry(self, name):
        if name in self.storm.up:
            self.storm.raft(name).election.deadline = self.storm.now

    def restart(self, name):
        self.storm.crash(name)
        self.storm.report_lost(name)
        self.storm.start(name)

    def end_faults(self, late_messages):
        storm = self.storm
        storm.mend()
        for name in storm.names:
            storm.start(name)
        while late_messages and storm.held:
            storm.deliver(storm.held.pop(0))

"""Draws a busy scenario: rounds of disturbances, each of which ends with a power cut."""

from __future__ import annotations

import random

from trmq_lab.scenario import PAIRS, Flush, Mode, Scenario, Step

HOUR_S = 3600
JUMPS_S = (-5, 5, -HOUR_S, HOUR_S, 80 * HOUR_S, 10 * 365 * 24 * HOUR_S)
LEFT = {"space": (0, 300, 5000), "inodes": (0, 1), "descriptors": (0, 1, 3), "memory": (0,)}
SETUP_SHARES = {"two-queues": 0.33, "own-mount": 0.3, "old-log": 0.3, "too-long": 0.4}


def cuts_of(seed: int) -> int:
    return random.Random(f"cuts/{seed}").randrange(1, 5)


def draw(seed: int) -> Scenario:
    rng = random.Random(f"outages/{seed}")
    mode: Mode = rng.choice(("single", *PAIRS))
    flush: Flush = rng.choice(("async", "async", "sync"))
    setup = ("busy", *(name for name, share in SETUP_SHARES.items() if rng.random() < share))
    script = _Script(rng, mode)
    script.join()
    script.add("load-on")
    for _ in range(cuts_of(seed)):
        script.round()
    script.wait(1, 8)
    script.add("load-off")
    return Scenario(mode, flush, seed, tuple(script.steps), "faults: power", setup)


class _Script:
    """A run has only some kinds of disturbance."""

    def __init__(self, rng: random.Random, mode: Mode) -> None:
        self.rng = rng
        self.steps: list[Step] = []
        self.now = 0.0
        self.roles = ("master", "slave") if mode in PAIRS else ("master",)
        self.jumps = rng.random() < 0.2
        self.exhausts = rng.random() < 0.3
        self.deletes = rng.random() < 0.4
        self.promotes = mode == "sync-pair" and rng.random() < 0.6
        self.deletes_unheard = self.deletes and self.promotes and rng.random() < 0.5
        self.diverges = self.promotes and not self.deletes_unheard and rng.random() < 0.4

    def add(self, *steps: str) -> None:
        for verb, *args in map(str.split, steps):
            self.steps.append(Step(self.now, verb, tuple(args)))

    def wait(self, *choices_s: float) -> None:
        self.now = round(self.now + self.rng.choice(choices_s), 3)

    def join(self) -> None:
        self.add(f"join {self.rng.choice((0, 0.01, 0.05))}")

    def round(self) -> None:
        rng = self.rng
        self.wait(0.3, 3, 9, 14)
        if self.jumps:
            self.add(f"jump {rng.choice(self.roles)} {rng.choice(JUMPS_S)}")
            self.wait(0.1, 4, 15)
            self.add("mend")
        if self.exhausts:
            resource = rng.choice(list(LEFT))
            self.add(f"short {rng.choice(self.roles)} {resource} {rng.choice(LEFT[resource])}")
            self.wait(0.5, 6, 15)
            self.add("mend")
        is_topic_unread = False
        if self.deletes_unheard or (self.deletes and rng.random() < 0.6):
            self.recreate_topic()
            is_topic_unread = not self.diverges and rng.random() < 0.3
            if not is_topic_unread:
                self.join()
        if self.diverges:
            self.read_what_the_next_master_lacks()
        if "slave" in self.roles and rng.random() < 0.4:
            self.add("part master slave")
            self.wait(0.5, 4, 30)
        if is_topic_unread:
            self.wait(0.3, 1.5, 4)
        elif rng.random() < 0.5:
            self.wait(rng.random() * 10)
        else:  # a returning master writes tables twice: before it follows, and when it truncates
            self.add(f"await-table {rng.choice((1, 2)) if self.diverges else 1}")
            self.wait(0, 0, 0.001, 0.01)
        self.cut_power()
        if rng.random() < 0.7:
            self.join()

    def cut_power(self) -> None:
        rng = self.rng
        target = rng.choice((*self.roles, "brokers", "all", "all"))
        verb = "kill" if target == "master" and rng.random() < 0.5 else rng.choice(("power-worst", "power-worst", "power"))
        self.add(*(f"{verb} {role}" for role in self.roles if target in (role, "brokers", "all")))
        if target == "all":
            self.add("power-consumers")
        self.add("heal")
        self.wait(0.1, 3, 15)
        if self.promotes and target != "slave" and rng.random() < 0.7:
            self.promote()
        else:
            self.add("recover")
        self.wait(0, 1, 5)

    def promote(self) -> None:
        self.add("promote slave")
        self.wait(0, 2)
        self.add("recover")

    def recreate_topic(self) -> None:
        self.add("load-off")
        self.wait(5)  # sends under way end
        if self.deletes_unheard:
            self.delete_while_the_slave_is_down()
        elif self.diverges:  # the consumers go on reading at the slave
            self.add("cut consumers master")
            self.wait(10)
            self.add("delete")
            self.wait(0, 1, 10)
            self.add("create", "load-on")
            self.wait(10, 75)
            self.add("heal")
        else:
            self.add("leave", "delete")
            self.wait(0, 1, 70)
            self.add("create", "load-on")
            self.wait(0, 0.5, 3)

    def delete_while_the_slave_is_down(self) -> None:
        """The slave takes over with the topic's messages. The old master copies the new ones, and takes over before anybody reads them."""
        self.add("leave")
        both_know_an_earlier_deletion = self.rng.random() < 0.5
        if both_know_an_earlier_deletion:
            self.add("delete", "create", "send 31")
            self.wait(3, 10)
            self.add("close slave")
        else:
            self.add("close slave", "send 80")
            self.wait(7)
        self.add("delete", f"{self.rng.choice(('close', 'kill'))} master")
        self.promote()
        self.add("create")
        if both_know_an_earlier_deletion:  # files of the deleted queue may come back
            self.wait(2)
            self.add("send 1")
            self.wait(0.01)
            self.add("os-crash slave", "start slave")
        self.add("load-on")
        self.wait(3, 6)
        self.add("close master")
        self.promote()

    def read_what_the_next_master_lacks(self) -> None:
        """Before the consumers pull from the new master, they read at the old one, or leave, or it restarts with its clock set back."""
        self.add("part master slave")
        self.wait(4, 12)
        self.add("cut consumers slave", "kill master", "promote slave", "start master", "heal-link master slave")
        self.wait(6, 20)
        then = self.rng.choice(("read", "leave", "clock"))
        if then == "read":
            self.add("cut consumers slave", "start slave")
            self.wait(8)
            self.add("heal-link consumers slave")
            self.wait(10, 75)
        elif then == "clock":
            self.add("kill master", f"jump master {-HOUR_S}", "start master")
        self.add("heal")
        if then == "leave":
            self.add("leave")
            self.join()
        self.wait(10)
        self.add("mend", "recover")

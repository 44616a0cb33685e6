"""`Policy` alone, beside a plain search for the best entry. Operators write random entries, in any letter case, and some with mistakes."""

from __future__ import annotations

from contextlib import contextmanager, suppress
from itertools import count
from random import Random
from typing import NamedTuple

from hypothesis.stateful import rule

from property.decisions.driver import Driver
from property.machine import SEEDS
from trmq.broker.services.access import policy
from trmq.broker.services.access.policy import Need, Policy
from trmq.errors import RemoteProtocolError
from trmq.message import HALF_TOPIC, SCHEDULE_TOPIC, TIMER_TOPIC, TRACE_TOPIC
from trmq.wire.bodies.access import ACTIONS, PolicyEntryInfo
from trmq_specs.features.access import Consumed, Entitled, Overreached, RightChanging, RightConfirmed, SendBegan, SendEnded

USER, CLUSTER = "shop", "East"
REGION_TRACES = "rmq_sys_TRACE_DATA_east"
RESOURCES = ["*", *(f"{kind}:{name}" for kind in ("Topic", "Group") for name in ("*", "o*", "ord*", "orders*", "orders", "order"))]
SOME_ACTIONS = [("Pub",), ("Sub",), ("Pub", "Sub"), ("All",), ("Get", "Update")]
NETWORKS = {
    "10.0.0.0/8": ("10.1.2.3", "::ffff:10.1.2.3"),
    "10.1.2.9/24": ("10.1.2.3", "::ffff:10.1.2.3"),
    "192.168.0.7": ("192.168.0.7",),
    "fe80::/10": ("fe80::1%eth0",),
}
"""Each with those of the clients' addresses that it contains."""
ADDRESSES = sorted({ip for ips in NETWORKS.values() for ip in ips})
SENDS = {
    "orders": ("Pub", "Topic:orders"),
    "other": ("Pub", "Topic:other"),
    "%RETRY%orders": ("Sub", "Group:orders"),
    "%RETRY%orders+other": ("Sub", "Group:orders"),
    TRACE_TOPIC: ("Pub", f"Topic:{TRACE_TOPIC}"),
    REGION_TRACES: ("Pub", f"Topic:{REGION_TRACES}"),
}
"""The action and the resource that a send to each topic needs."""
INTERNAL = (HALF_TOPIC, SCHEDULE_TOPIC, TIMER_TOPIC)
MISTAKES = [
    {"decision": "Dney"},
    {"decision": None},
    {"actions": []},
    {"actions": ["Publish"]},
    {"resource": "orders"},
    {"resource": "Topic:"},
    {"resource": "Topics:orders"},
    {"resource": "Topic:or*s"},
    {"resource": "Topic:*rders"},
    {"resource": "Namespace:orders"},
    {"resource": "Topic:%RETRY%orders"},
    {"source_ips": ["10.1.2"]},
]
"""Each spoils a Deny of sends."""
USELESS = [
    ("Topic:%RETRY%orders", "Sub"),
    ("Namespace:shop", "All"),
    ("Cluster:West", "Get"),
    ("Cluster:Ea", "Get"),
    ("Cluster:W*", "Get"),
    ("Cluster:East", "Pub"),
    ("Topic:new orders", "Pub"),
    ("Group:a.b*", "Sub"),
    (f"Topic:{HALF_TOPIC}", "Sub"),
    ("Topic:orders", "List"),
    ("Group:orders", "Pub"),
]
"""No request is ever allowed by these entries."""
USEFUL = [
    ("*", "Pub"),
    ("Cluster:East", "Get"),
    ("Cluster:Ea*", "Update"),
    ("Cluster:*", "All"),
    ("Topic:*", "List"),
    ("Topic:orders", "List Get"),
    ("Topic:orders", "Pub"),
    ("Topic:rmq_sys_*", "Pub"),
    ("Group:rmq_sys_g", "Sub"),
    ("Group:orders", "List"),
    ("Group:orders", " ".join(ACTIONS)),
]


class Written(NamedTuple):
    """An entry as its operator means it."""

    resource: str
    actions: tuple[str, ...]
    allows: bool
    networks: tuple[str, ...]
    is_default: bool

    def covers(self, action, resource, ip):
        has_resource = resource.startswith(self.resource[:-1]) if self.resource.endswith("*") else resource == self.resource
        has_address = not self.networks or any(ip in NETWORKS[network] for network in self.networks)
        return has_resource and has_address and not {action, "All"}.isdisjoint(self.actions)


def is_allowed(entries, action, resource, ip):
    """Any entry beats a default, a name beats a prefix, and a longer prefix beats a shorter one. Without one, only traces may be sent."""
    fitting = [entry for entry in entries if entry.covers(action, resource, ip)]
    best = min(fitting, key=lambda entry: (entry.is_default, entry.resource != resource, -len(entry.resource)), default=None)
    return (action, resource) == ("Pub", f"Topic:{TRACE_TOPIC}") if best is None else best.allows


class Policies(Driver):
    IN_THE_END = {
        "The best entry decides": ("P-ACC-2", "P-ACC-3"),
        "A change that takes a right ends the user's pulls": ("P-ACC-5",),
        "No entry opens an internal topic": ("P-ACC-7",),
    }
    CLAUSES = ("P-ACC-2", "P-ACC-3", "P-ACC-5", "P-ACC-7")

    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self.numbers = count()

    @rule(seed=SEEDS)
    def change_a_policy(self, seed):
        """Each change adds, replaces or removes one entry."""
        rng = self.rng = Random(seed)
        written = {}
        entries = {}
        for _ in range(12):
            before = list(entries.values())
            if written and rng.random() < 0.25:
                key = rng.choice(list(written))
                del written[key]
                entries.pop(key, None)
            else:
                networks = tuple(rng.sample(list(NETWORKS), rng.choice([0, 0, 1, 2])))
                new = Written(rng.choice(RESOURCES), rng.choice(SOME_ACTIONS), rng.random() < 0.6, networks, rng.random() < 0.3)
                written[new.is_default, new.resource] = new
                with self.accepted(new):
                    entries[new.is_default, new.resource] = self.checked(new)
            ip = rng.choice(ADDRESSES)
            self.try_rights(list(written.values()), Policy(entries.values()), ip)
            self.hold_a_pull(list(written.values()), before, list(entries.values()), ip)

    @rule()
    def make_mistakes(self):
        """A broker refuses a wrong entry, or warns of it. Otherwise the operator's change counts as confirmed."""
        everything = policy.Entry("*", ("All",), allows=True)
        for mistake in MISTAKES:
            fields = {"actions": ["Pub"], "decision": "Deny", "resource": "Topic:orders", "source_ips": []} | mistake
            with suppress(RemoteProtocolError):
                changed = Policy([everything, policy.checked_entry(PolicyEntryInfo(**fields), None)])
                self.send(mistake, is_meant=False, is_served=changed.allows(policy.on_topic(("Pub",), "orders"), ADDRESSES[0]))
        for resource, actions in *USELESS, *USEFUL:
            with self.accepted(resource):
                entry = policy.checked_entry(PolicyEntryInfo(actions.split(), "Allow", resource), None)
                warning = policy.without_effect(entry, CLUSTER)
                if (resource, actions) in USEFUL:
                    self.events.append(Entitled(f"the confirmation of {entry}: {warning}", "root", refused=warning is not None))
                elif warning is None:
                    self.send(entry, is_meant=True, is_served=False)

    @contextmanager
    def accepted(self, entry):
        """The operator may write any correct entry."""
        try:
            yield
        except RemoteProtocolError as error:
            self.events.append(Entitled(f"{entry}: {error}", "root", refused=True))

    def checked(self, written):
        spell = self.rng.choice([str, str.lower, str.upper])
        kind, colon, name = written.resource.partition(":")
        decision = spell("Allow" if written.allows else "Deny")
        info = PolicyEntryInfo(list(map(spell, written.actions)), decision, spell(kind) + colon + name, list(written.networks))
        entry = policy.checked_entry(info, spell("Default") if written.is_default else self.rng.choice([None, spell("Custom")]))
        # A tool may read an entry and write it back.
        return policy.checked_entry(entry.info(), "Default" if entry.is_default else None) if self.rng.random() < 0.3 else entry

    def try_rights(self, written, shipped, ip):
        for topic, (action, resource) in SENDS.items():
            is_served = shipped.allows(policy.on_topic(("Pub",), topic), ip)
            self.send((topic, ip, written), is_meant=is_allowed(written, action, resource, ip), is_served=is_served)
        for topic in INTERNAL:
            self.events.append(Overreached(f"pull {topic}", USER, refused=not shipped.allows(policy.on_topic(("Sub",), topic), ip)))
        for need, resource in (
            (Need(("Get",), "Topic:orders", implied_by=("Pub", "Sub")), "Topic:orders"),
            (policy.on_topic(("Get",), "%RETRY%orders"), "Group:orders"),
            (policy.on_topic(("Sub",), TRACE_TOPIC), f"Topic:{TRACE_TOPIC}"),
        ):
            is_meant = any(is_allowed(written, action, resource, ip) for action in (*need.actions, *need.implied_by))
            self.events.append((Entitled if is_meant else Overreached)(f"{need} by {written}", USER, refused=not shipped.allows(need, ip)))

    def hold_a_pull(self, written, before, after, ip):
        """A pull that began before the change gets the next message, unless the broker closes its connection."""
        if Policy(before).allows(policy.on_topic(("Sub",), "orders"), ip) and not policy.may_have_lost(before, after):
            id = f"m{next(self.numbers)}"
            self.confirm(is_allowed(written, "Sub", "Topic:orders", ip))
            self.events += [SendBegan(id, "root"), Consumed(id, USER)]
        if all(entry in after for entry in before) and all(entry.allows for entry in after if entry not in before):
            self.events.append(Entitled("a held pull, after a grant", USER, refused=policy.may_have_lost(before, after)))

    def confirm(self, allowed):
        self.events += [RightChanging(USER, allowed), RightConfirmed(USER)]

    def send(self, case, *, is_meant, is_served):
        id = f"m{next(self.numbers)}: {case}"
        self.confirm(is_meant)
        self.events += [SendBegan(id, USER), SendEnded(id, refused=not is_served)]

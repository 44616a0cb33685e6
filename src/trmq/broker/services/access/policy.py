"""A user's policy entries, and the decision whether they allow something. No Trio.

The best entry that fits resource, action and address decides. A Custom entry is better than a Default one. Within each kind, the order is:
the exact name, the longest prefix, `Topic:*`, `*`. Without such an entry the answer is no.

Source: ref:features#5.2; `AclAuthorizationHandler`. Upholds P-ACC-2.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple

import msgspec

from trmq.errors import RemoteProtocolError
from trmq.message import CHECK_MAX_TOPIC, HALF_TOPIC, OP_HALF_TOPIC, RETRY_PREFIX, SCHEDULE_TOPIC, TRACE_TOPIC
from trmq.wire.bodies.access import ACTIONS, KINDS, PolicyEntryInfo
from trmq.wire.codes import ResponseCode
from trmq.wire.names import SYSTEM_TOPIC_PREFIX, check_group

RESOURCE_CHARS_MAX = 300
SOURCE_IPS_MAX = 100
DETOUR_TOPICS = frozenset({SCHEDULE_TOPIC, HALF_TOPIC, OP_HALF_TOPIC, CHECK_MAX_TOPIC})
REGION_TRACE_PREFIX = f"{SYSTEM_TOPIC_PREFIX}TRACE_DATA_"
NEVER_ASKED = {"Namespace:": "Topic:NAMESPACE%* and Group:NAMESPACE%*", f"Topic:{RETRY_PREFIX}": "Group:NAME, which owns its retry topic"}
"""The prefixes of the resources that no request needs. Each maps to the resource that an operator should name instead."""
ASKED = {"Topic": "Pub Sub Create Update Delete Get List", "Group": "Sub Create Update Delete Get List", "Cluster": "Update Get"}
"""The actions that some request needs on each kind of resource."""


class Need(NamedTuple):
    """The right that a request needs: one of `actions` on `resource`, such as `Topic:orders`.

    `Topic:*` stands for the list of all topics. Each action in `implied_by` is enough too. It is judged alone, so a Deny of it refuses
    nothing that `actions` allow.
    """

    actions: tuple[str, ...]
    resource: str
    implied_by: tuple[str, ...] = ()


SUPER = Need((), "")
"""The need that only a Super user meets. No entry allows it."""


def is_internal(topic: str) -> bool:
    """Whether the topic holds messages of other topics, or the broker's own records."""
    return topic in DETOUR_TOPICS or (topic.startswith(SYSTEM_TOPIC_PREFIX) and not topic.startswith(REGION_TRACE_PREFIX))


def on_topic(actions: tuple[str, ...], topic: str) -> Need:
    """The right that these actions on a topic need. An internal topic needs a Super user.

    A retry topic belongs to its group, and only the group's consumers send to it. So it needs the right to the group, with Sub for Pub.
    """
    if topic.startswith(RETRY_PREFIX):
        return on_group(tuple("Sub" if action == "Pub" else action for action in actions), topic[len(RETRY_PREFIX) :].partition("+")[0])
    return SUPER if is_internal(topic) else Need(actions, f"Topic:{topic}")


def on_group(actions: tuple[str, ...], group: str) -> Need:
    return Need(actions, f"Group:{group}")


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """One rule of a policy: it allows or denies actions on a resource. Without `source_ips`, it applies to every address."""

    resource: str
    actions: tuple[str, ...]
    allows: bool
    source_ips: tuple[str, ...] = ()
    is_default: bool = False

    @property
    def key(self) -> tuple[bool, str]:
        """A user has one entry for each key."""
        return self.is_default, self.resource

    def fits(self, actions: tuple[str, ...], ip: str) -> bool:
        """Whether the entry covers one of these actions from this address. The resource is not compared."""
        if not any(action in self.actions or "All" in self.actions for action in actions):
            return False
        return not self.source_ips or any(_address(ip) in _network(text) for text in self.source_ips)

    def info(self) -> PolicyEntryInfo:
        return PolicyEntryInfo(list(self.actions), "Allow" if self.allows else "Deny", self.resource, list(self.source_ips))


class Policy:
    """The entries of one user, indexed for decisions.

    The cost of a decision does not grow with the number of entries.
    """

    def __init__(self, entries: Iterable[Entry]) -> None:
        self._entries = {entry.key: entry for entry in entries}
        self._prefixes = sorted({len(resource) - 1 for _, resource in self._entries if resource.endswith("*")}, reverse=True)
        """The lengths of the prefixes in the entries that end with `*`, the longest first."""

    def allows(self, need: Need, ip: str) -> bool:
        if self._decide(need.actions, need.resource, ip):
            return True
        return any(self._decide((action,), need.resource, ip) for action in need.implied_by)

    def _decide(self, actions: tuple[str, ...], resource: str, ip: str) -> bool:
        """The decision of the best entry that fits. Without one, only the sending of traces is allowed."""
        for is_default in (False, True):
            if (entry := self._entries.get((is_default, resource))) is not None and entry.fits(actions, ip):
                return entry.allows
            for length in self._prefixes:
                if (entry := self._entries.get((is_default, resource[:length] + "*"))) is not None and entry.fits(actions, ip):
                    return entry.allows
        return (actions, resource) == (("Pub",), f"Topic:{TRACE_TOPIC}")  # clients hide a refusal of their traces (ref:features#A4)


def may_have_lost(old: Iterable[Entry], new: Iterable[Entry]) -> bool:
    """Whether this change of a policy may have taken a right away. False if `new` surely allows all that `old` did."""
    before = set(old)
    after = set(new)
    return any(entry.allows for entry in before - after) or any(not entry.allows for entry in after - before)


def without_effect(entry: Entry, cluster: str) -> str | None:
    """Why no request to a broker of `cluster` is ever judged by this entry, with the remedy. None if some request is."""
    kind, _, name = entry.resource.partition(":")
    stem = name.removesuffix("*")
    for prefix, instead in NEVER_ASKED.items():
        if entry.resource.startswith(prefix):
            return f"no request is checked against this resource: use {instead}"
    if kind not in ASKED:
        return None
    if kind == "Cluster" and not (cluster == name or (stem != name and cluster.startswith(stem))):
        return f"this broker belongs to Cluster:{cluster}"
    if kind != "Cluster" and stem and check_group(stem) is not None:
        return f"no {kind.lower()} can have such a name: use letters, digits and % | - _"
    if kind == "Topic" and stem == name and is_internal(name):
        return "only a Super user may use this topic"
    if kind == "Topic" and name != "*" and set(entry.actions) == {"List"}:
        return "the action List applies only to all topics together: use Topic:*"
    if not {"All", *ASKED[kind].split()}.intersection(entry.actions):
        return f"a {kind.lower()} has only the actions {ASKED[kind].replace(' ', ', ')}"
    return None


@lru_cache(maxsize=1024)
def _address(ip: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parse a peer's address without its IPv6 zone. An IPv4-mapped address becomes an IPv4 address."""
    found = ipaddress.ip_address(ip.partition("%")[0])
    return getattr(found, "ipv4_mapped", None) or found


@lru_cache(maxsize=4096)
def _network(text: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network:
    return ipaddress.ip_network(text, strict=False)


# --- from requests. Apache skips a word that it does not know, so a mistyped Deny would deny nothing.


def invalid(remark: str) -> RemoteProtocolError:
    """The error for a wrong user or policy in a request. Apache answers those with NO_PERMISSION too."""
    return RemoteProtocolError(remark, ResponseCode.NO_PERMISSION)


def one_of(words: tuple[str, ...], text: str | None, field: str) -> str:
    """The one of `words` that equals `text`, in any letter case. Raises `RemoteProtocolError`, which names `field`."""
    for word in words:
        if word.lower() == (text or "").lower():
            return word
    raise invalid(f"{field} is {(text or '')[:40]!r}: give {' or '.join(words)}")


def is_default_type(policy_type: str | None) -> bool:
    return one_of(("Custom", "Default"), policy_type or "Custom", "policyType") == "Default"


def checked_resource(text: str | None) -> str:
    """Check the form of a resource, and return it with its type in the standard spelling. Raises `RemoteProtocolError`."""
    if text == "*":
        return text
    kind, _, name = (text or "").partition(":")
    if not name or "*" in name[:-1] or len(name) > RESOURCE_CHARS_MAX:
        raise invalid(f"resource is {(text or '')[:40]!r}: write it as Topic:NAME, Group:PREFIX*, Cluster:* or *")
    return f"{one_of(KINDS, kind, 'the type of resource')}:{name}"


def checked_entry(info: PolicyEntryInfo, policy_type: str | None) -> Entry:
    """Build an entry from that of a request. Raises `RemoteProtocolError` naming the field that is wrong."""
    if not 0 < len(info.actions) <= len(ACTIONS):
        raise invalid(f"actions has {len(info.actions)} items: give 1 to {len(ACTIONS)} of {', '.join(ACTIONS)}")
    if len(info.source_ips) > SOURCE_IPS_MAX:
        raise invalid(f"sourceIps has more than {SOURCE_IPS_MAX} items: use networks, such as 10.0.0.0/8")
    for text in info.source_ips:
        try:
            _network(text[:100])
        except ValueError:
            raise invalid(f"sourceIps has {text[:50]!r}, which is not valid: give addresses or networks, such as 10.0.0.0/8") from None
    actions = tuple(one_of(ACTIONS, action, "an action") for action in info.actions)
    allows = one_of(("Allow", "Deny"), info.decision, "decision") == "Allow"
    resource = checked_resource(info.resource)
    for prefix, instead in NEVER_ASKED.items():
        if not allows and resource.startswith(prefix):
            raise invalid(
                f"a Deny on {resource[:40]} would deny nothing, because no request is checked against that resource: deny {instead}"
            )
    return Entry(resource, actions, allows, tuple(text[:100] for text in info.source_ips), is_default_type(policy_type))

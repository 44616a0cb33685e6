"""When a leader may change the list of its group's members. One member is added or removed at a time.

A change counts as soon as it is in the log. If the new list has no running majority then, nothing can be committed, not even the way back.

Source: Ongaro, "Consensus: Bridging Theory and Practice", 4.1 and 4.2.
"""

from __future__ import annotations

from collections.abc import Collection

from .group import Group


def objection(group: Group, wanted: Group, answering: Collection[str], applicant: tuple[str, str] | None) -> str | None:
    """Why the leader `group.me` must not change to the list of `wanted`, or None.

    `answering` are the followers that answer its heartbeats. `applicant` is the id and the list of a running peer outside the group.
    """
    changed = {member for member, _ in group.addresses.items() ^ wanted.addresses.items()}
    if len(changed) != 1 or len(group.addresses) == len(wanted.addresses):
        return (
            f"the present list of controller nodes is {group.peers}: add or remove exactly one member, and keep the addresses of the others"
        )
    (member,) = changed
    silent = sorted(wanted.addresses.keys() - {group.me, member, *answering})
    if member in group.addresses:
        too_few = 2 * len(silent) >= len(wanted.addresses)
        return f"without {member}, no majority would run: start {', '.join(silent)} first" if too_few else None
    if silent:
        return f"a new member must hear from all others: start or remove {', '.join(silent)} first"
    if applicant != (member, wanted.peers):
        return f"{member} has not contacted the leader yet: start it with an empty data directory and {group.keys}Peers={wanted.peers}"
    return None

"""The damage that a broker has found in its store, and its repairs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from trmq.common.plain_text import count_of
from trmq.wire.damage import DAMAGE_FIELD, DamageState


def describe_damage(runtime: Mapping[str, str]) -> dict[str, Any]:
    """A member's key `damage`. Apache's brokers and earlier releases have none."""
    try:
        state = msgspec.json.decode(runtime[DAMAGE_FIELD], type=DamageState)
    except (KeyError, msgspec.DecodeError):
        return {}
    findings = [msgspec.structs.asdict(finding) for finding in state.findings]
    damage = msgspec.structs.asdict(state) | {"findings": findings}
    del damage["members"]
    return {"damage": damage}


def known_members(runtime: Mapping[str, str]) -> list[str]:
    """The addresses of the other members of its group, as a broker remembers them."""
    try:
        return msgspec.json.decode(runtime[DAMAGE_FIELD], type=DamageState).members
    except (KeyError, msgspec.DecodeError):
        return []


def damage_problems(members: Sequence[Mapping[str, Any]]) -> list[str]:
    """A sentence for each present finding of these members, standbys too."""
    found = []
    for member in members:
        if damage := member.get("damage"):
            found += [f"{_who(member)}: {finding['text']}" for finding in damage["findings"]]
            if more := damage["count"] - len(damage["findings"]):
                found.append(f"{_who(member)}: {more} more parts of its data directory are damaged; the broker's log output lists them")
    return found


def repair_warnings(members: Sequence[Mapping[str, Any]]) -> list[str]:
    """A sentence for each member that has repaired damage."""
    return [
        f"{_who(member)} has repaired {count_of(repaired, 'damaged part')} of its data directory since its start: check its disk"
        for member in members
        if (repaired := member.get("damage", {}).get("repaired"))
    ]


def _who(member: Mapping[str, Any]) -> str:
    return f"member {member['id']} at {member['address']}"

"""`MachineNames`: translates between a voter's id, such as n1, and the name of its machine.

Requests, files and JSON fields have the ids. The operator of whole machines (`machineName`) has never written one, and has no dLegerPeers.
So sentences are reworded where they reach that operator: in the log, in the status, and in the output of commands.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence

import attrs

from trmq.errors import ConfigError

ID = re.compile(r"n(?:0|[1-9][0-9]{0,8})")
KEYS = {"dLegerPeers": "machines", "standbyPeers": "standbyMachines", "dLegerSelfId": "machineName"}
"""The keys that follow from a machine's file, each with the key that the file has."""
_KEY = re.compile("|".join(KEYS))
_ID_OR_ENTRY = re.compile(r"(?<![\w./@%-])(n\d+)(?:-([\w.:\[\]-]+):\d+)?(?![\w/@%-]|\.\w)")
_SWITCH = re.compile(r"(?<=trmq ha switch )n\d+(?:,n\d+)*(?![\w.,-])")
_SLAVE = re.compile(r"\bslave (\d{1,9})(?![\d.:])")
_MEMBER = re.compile(r"\bmember \d+ at ")
_BROKER_ID = re.compile(r"(?<=\d) \(id \d+\)|(?<=\()id \d+, ")


def host_of(address: str) -> str:
    return address.rpartition(":")[0].strip("[]")


@attrs.frozen
class MachineNames:
    """The brokers of one group. `peers` maps each id to its address for votes. Only `are_machines` changes any text."""

    peers: Mapping[str, str] = attrs.Factory(dict)
    are_machines: bool = False

    @property
    def hosts(self) -> dict[str, str]:
        return {member: host_of(address) for member, address in sorted(self.peers.items())}

    def member(self, word: str) -> str:
        """The id that an operator means by an id or a host. Raises `ConfigError` unless exactly one broker has that host."""
        if ID.fullmatch(word):
            return word
        found = sorted(member for member, address in self.peers.items() if host_of(address).lower() == word.strip("[]").lower())
        if not found:
            hosts = ", ".join(sorted(set(self.hosts.values()))) or "none"
            raise ConfigError(f"no broker of this group is known on {word!r}: start it, or name one of these machines: {hosts}")
        if len(found) > 1:
            raise ConfigError(f"several brokers of this group are on {word}: name one of {', '.join(found)}")
        return found[0]

    def refuse_ambiguous(self, words: Sequence[str]) -> None:
        """On whole machines, raise `ConfigError` if a list names other brokers when its words are read as hosts than as ids.

        The machines n1, n2 and n3 have the ids n0, n1 and n2. On single servers, such a word is always an id.
        """
        by_host = {host.lower(): member for member, host in self.hosts.items() if ID.fullmatch(host.lower())}
        as_hosts = [by_host.get(word, word) for word in words]
        if not self.are_machines or sorted(as_hosts) == sorted(words):
            return
        word = next(word for word in words if by_host.get(word, word) != word)
        raise ConfigError(
            f"{word} is ambiguous: it looks like an id, but is also the host name of the machine whose id is {by_host[word]}: "
            f"write each voter as id-host:port, from this list: {self._entries(sorted(self.peers))}"
        )

    def _entries(self, members: Iterable[str]) -> str:
        return ",".join(f"{member}-{self.peers[member]}" if member in self.peers else member for member in members)

    def reworded(self, text: str) -> str:
        """The text with the machines' names in place of their ids, and with the keys of a machine's file."""
        if not self.are_machines:
            return text
        text = _KEY.sub(lambda found: KEYS[found[0]], _BROKER_ID.sub("", text))
        text = _MEMBER.sub("the broker at ", text)
        # A machine is called like an id. The text keeps the ids, and an advised command gets a list that has only one meaning.
        if any(ID.fullmatch(host.lower()) for host in self.hosts.values()):
            return _SWITCH.sub(lambda found: self._entries(found[0].split(",")), text)
        text = _ID_OR_ENTRY.sub(lambda found: found[2] or self._host(found[1]) or found[0], text)
        return _SLAVE.sub(lambda found: self._host(f"n{int(found[1]) - 1}") or found[0], text)

    def _host(self, member: str) -> str:
        return host_of(self.peers.get(member, ""))

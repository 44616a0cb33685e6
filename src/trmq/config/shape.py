"""The shape of a local cluster, and the keys of its brokers. `trmq dev`, the demonstrations and `trmq.testing` share it.

Groups are named a, b, c ... A node's name is its group and its broker id: `a-0` is the master of group a, `a-1` its first slave.
In a group that elects its master, the number is only a name.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from string import ascii_lowercase
from typing import Literal

import attrs

from trmq.errors import ConfigError

GROUPS_MAX = len(ascii_lowercase)
SLAVES_MAX = 9
Mode = Literal["manual", "controller", "raft"]
SMALL = {"mappedFileSizeCommitLog": "67108864", "maxHashSlotNum": "500000", "maxIndexNum": "2000000"}
"""Small files that suit a laptop."""


@attrs.frozen
class ClusterShape:
    """The size and the settings of a cluster. Raises `ConfigError` that names the wrong option."""

    groups: int = 1
    slaves: int = 1
    role: str = "sync_master"
    flush: str = "sync"
    settings: Mapping[str, object] = attrs.field(factory=dict)
    mode: Mode = "manual"
    standbys: int = 0

    def __attrs_post_init__(self) -> None:
        if self.mode not in ("manual", "controller", "raft"):
            raise ConfigError(f"--mode {self.mode}: give manual, controller or raft")
        if self.role not in ("sync_master", "async_master"):
            raise ConfigError(f"--role {self.role}: give sync_master or async_master")
        if not 1 <= self.groups <= GROUPS_MAX:
            raise ConfigError(f"--groups {self.groups}: give 1 to {GROUPS_MAX}")
        if not 0 <= self.slaves <= SLAVES_MAX:
            raise ConfigError(f"--slaves {self.slaves}: give 0 to {SLAVES_MAX}")
        if self.mode != "manual" and (self.role != "sync_master" or self.slaves < (2 if self.mode == "raft" else 1)):
            raise ConfigError(f"--mode {self.mode}: leave out --role, and give --slaves {2 if self.mode == 'raft' else 1} or more")
        if not 0 <= self.standbys <= SLAVES_MAX or (self.standbys and self.mode != "raft"):
            raise ConfigError(f"--standbys {self.standbys}: give 0 to {SLAVES_MAX}; more than 0 needs --mode raft")
        if self.role == "sync_master" and self.slaves == 0:
            raise ConfigError(
                "--slaves 0: a sync_master waits for a slave with every message: give --slaves 1 or more, or use --role async_master"
            )

    def members(self) -> Iterator[tuple[str, int]]:
        """(broker name, broker id) of every broker, group by group, masters first and standbys last."""
        for group in ascii_lowercase[: self.groups]:
            for member in range(1 + self.slaves + self.standbys):
                yield group, member

    def keys(self, group: str, member: int, elections: Mapping[str, str]) -> dict[str, object]:
        """The keys of one broker, except for its addresses.

        `elections` has the host:port for elections by a node's name: that of the node "controller", or in Raft mode that of each broker.
        """
        role: dict[str, object]
        if self.mode == "controller":
            role = {"enableControllerMode": "true", "controllerAddr": elections["controller"]}
        elif self.mode == "raft":
            peers = [f"n{one}-{elections[f'{group}-{one}']}" for one in range(1 + self.slaves + self.standbys)]
            voters = ";".join(peers[: 1 + self.slaves])
            standbys = ";".join(peers[1 + self.slaves :])
            role = {"enableDLegerCommitLog": "true", "dLegerPeers": voters, "dLegerSelfId": f"n{member}"}
            if standbys:
                role["standbyPeers"] = standbys
        else:
            role = {"brokerRole": "SLAVE" if member else self.role.upper(), "brokerId": member}
        return {"brokerName": group, **role, "flushDiskType": f"{self.flush.upper()}_FLUSH", **SMALL, **self.settings}


def usual_slaves(mode: Mode) -> int:
    """The slaves of a group if the user names no number."""
    return 1 if mode == "manual" else 2

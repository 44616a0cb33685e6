"""`BrokerGroups`: sends an admin request to several broker groups, and never reports a partial result as complete.

The master answers for its group. While it is down, a slave answers; one warning says that the slave may lag. If no broker of a group
answers, the request fails. A change needs the masters: `masters` names the groups that have none.

The name servers forget a group when its last broker is down. `gone` remembers it for ten minutes, for topics that this client has used.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping

import attrs

from trmq.errors import ConnectionLost, RemoteRefused, RequestTimeout, TrmqError
from trmq.wire.command import Command

from .calls import API_TIMEOUT
from .instance import Instance
from .parallel import NO_ANSWER, ask_each
from .routes import MASTER, TopicRoute

logger = logging.getLogger("trmq.client")

GroupAddresses = Mapping[int, str]
"""The brokers of one group: broker id -> "ip:port"."""


@attrs.frozen
class GroupAnswers:
    """Answers and errors by broker group. `silent`: groups in which no broker answered. `by_slave`: groups in which a slave did."""

    answers: Mapping[str, Command]
    failures: Mapping[str, TrmqError]
    silent: tuple[str, ...]
    by_slave: tuple[str, ...]


class BrokerGroups:
    """One per `Admin`."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._masterless: set[str] = set()

    async def ask(
        self,
        groups: Mapping[str, GroupAddresses],
        code: int,
        fields: Mapping[str, str] | None = None,
        *,
        timeout: float = API_TIMEOUT,
        nothing: Collection[int] = (),
    ) -> dict[str, Command]:
        """The answer of each group. A group that refuses with a code in `nothing` is left out. Any other failure is raised."""
        told = await self.collect(groups, code, fields, timeout=timeout)
        for error in told.failures.values():
            if not isinstance(error, RemoteRefused) or error.code not in nothing:
                raise error
        return dict(told.answers)

    async def collect(
        self, groups: Mapping[str, GroupAddresses], code: int, fields: Mapping[str, str] | None = None, *, timeout: float = API_TIMEOUT
    ) -> GroupAnswers:
        """Ask each group, and return the failures together with the answers."""
        by_slave: set[str] = set()

        async def one(name: str) -> Command:
            problem: ConnectionLost | RequestTimeout | None = None
            for member, address in sorted(groups[name].items()):
                try:
                    answer = await self._instance.ask(address, code, fields, timeout=timeout)
                except RemoteRefused:
                    if member != MASTER:
                        by_slave.add(name)
                    raise
                except NO_ANSWER as error:
                    problem = error
                    continue
                if member != MASTER:
                    by_slave.add(name)
                self._note(name, by_slave=member != MASTER)
                return answer
            assert problem is not None
            raise type(problem)(f"broker group {name} does not answer: {problem}", definite=problem.definite) from problem

        answers, failures = await ask_each(sorted(groups), one)
        silent = tuple(name for name, error in failures.items() if not isinstance(error, RemoteRefused))
        return GroupAnswers(answers, failures, silent, tuple(sorted(by_slave)))

    def _note(self, name: str, *, by_slave: bool) -> None:
        if by_slave and name not in self._masterless:
            logger.warning("broker group %s has no master now: a slave answers for it, which may be a little behind", name)
        (self._masterless.add if by_slave else self._masterless.discard)(name)

    def gone(self, route: TopicRoute) -> list[str]:
        """The broker groups that have recently left the topic's route, because all their brokers are down."""
        return [name for name in self._instance.table.masterless(route.topic) if name not in route.brokers]

    def masters(self, groups: Mapping[str, GroupAddresses], also: Collection[str] = ()) -> tuple[list[str], list[str]]:
        """Returns the addresses of the masters, and the names of the groups without a master. `also` adds to these names."""
        found = [members[MASTER] for _, members in sorted(groups.items()) if MASTER in members]
        return found, sorted({name for name, members in groups.items() if MASTER not in members}.union(also))

    def every_master(self, groups: Mapping[str, GroupAddresses], also: Collection[str] = ()) -> list[str]:
        """The masters, for a change that must reach all of them. Raises a definite `ConnectionLost` if a group has no master."""
        found, missing = self.masters(groups, also)
        if missing:
            raise ConnectionLost(f"nothing was changed: {without_master(missing)}; do it when every master is back", definite=True)
        return found


def without_master(names: Collection[str]) -> str:
    """The text "broker group a has no master now"."""
    return f"broker group{'s' if len(names) > 1 else ''} {', '.join(names)} {'have' if len(names) > 1 else 'has'} no master now"

"""`BrokerGroups`: sends an admin request to several broker groups, and never reports a partial result as complete.

The master answers for its group. While it is down, a slave answers; one warning says that the slave may lag. If no broker of a group
answers, the request fails. A change needs the masters: `masters` names the groups that have none.

A group leaves the routes when its last broker is down. So a command that changes or checks the cluster takes its groups from
`concerned`, which reads the name servers' durable roster.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import TypeVar

import attrs
import trio

from trmq.errors import ConnectionLost, RemoteRefused, RequestTimeout, RouteNotFound, TrmqError
from trmq.host import address_text
from trmq.wire.codes import RequestCode, ResponseCode, usual_code
from trmq.wire.command import Command
from trmq.wire.hand_over import NOT_THE_MASTER, ROLE_CHANGED

from .calls import API_TIMEOUT
from .instance import Instance
from .parallel import NO_ANSWER, ask_each
from .roster import Roster
from .routes import MASTER, TopicRoute

logger = logging.getLogger("trmq.client")

T = TypeVar("T")

HAND_OVER_S = 3.0
"""How long a change looks for the next master."""
AGAIN_S = 0.1
"""The pause between two queries for the next master. Apache's name server sends no notice of it."""

GroupAddresses = Mapping[int, str]
"""The brokers of one group: broker id -> "ip:port". Empty if they are all down."""


@attrs.frozen
class GroupAnswers:
    """Answers and errors by broker group. `silent`: groups in which no broker answered. `by_slave`: groups in which a slave did."""

    answers: Mapping[str, Command]
    failures: Mapping[str, TrmqError]
    silent: tuple[str, ...]
    by_slave: tuple[str, ...]


class BrokerGroups:
    """Finds the broker groups that the requests of one `Admin` concern, and asks them."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._masterless: set[str] = set()
        """The groups for which a slave has answered last. Each has had its warning."""
        self._down: list[str] = []
        """The groups that were down at the last call of `running`."""
        self._disputed: set[str] = set()
        """The groups of which `_warn_of_disputed` has warned."""
        self._replicated: dict[str, str] = {}
        """Address -> broker group, for the groups in which `to_change` has seen several brokers."""

    async def concerned(self, cluster: str | None = None, route: TopicRoute | None = None) -> dict[str, GroupAddresses]:
        """The broker groups that an answer must cover: all, or those of a cluster, or of a route's topic.

        A group that is missing has no addresses. If its topics are unknown, it counts for each topic of its cluster."""
        return await self._concerned(await self._instance.name_servers.roster(), cluster, route)

    async def to_change(self, cluster: str | None = None, route: TopicRoute | None = None) -> dict[str, GroupAddresses]:
        """The broker groups that a change must reach, as in `concerned`.

        It also adds the running groups to the roster if they have no entry. So a later change notices when one of them is down.
        """
        roster = await self._instance.name_servers.roster()
        await self._instance.name_servers.enrol(roster)
        members = {name: group.broker_addrs.values() for name, group in roster.groups.items()}
        self._replicated |= {address: name for name in members for address in members[name] if len(members[name]) > 1}
        return await self._concerned(roster, cluster, route)

    async def at_master(self, address: str, change: Callable[[str], Awaitable[T]]) -> T:
        """Call `change(address)` at a master that `to_change` has found, or at its successor if it hands over.

        `change` must be safe to repeat. It is repeated for up to `HAND_OVER_S`, and only in a group with several brokers.
        """
        name = self._replicated.get(address)
        deadline = trio.current_time() + HAND_OVER_S
        while True:
            try:
                return await change(address)
            except (ConnectionLost, RemoteRefused) as error:
                may_have_moved = isinstance(error, ConnectionLost) or any(words in str(error) for words in (*NOT_THE_MASTER, ROLE_CHANGED))
                if name is None or not may_have_moved or trio.current_time() > deadline:
                    raise
            await trio.sleep(AGAIN_S)
            if (group := (await self._instance.name_servers.roster(with_entries=False)).groups.get(name)) is not None:
                address = group.broker_addrs.get(MASTER, address)

    async def _concerned(self, roster: Roster, cluster: str | None, route: TopicRoute | None) -> dict[str, GroupAddresses]:
        self._warn_of_disputed(roster)
        found: dict[str, GroupAddresses] = {name: group.broker_addrs for name, group in roster.groups.items()}
        if route is not None:
            found = {name: route.brokers.get(name, {}) for name in (*route.brokers, *await self._missing(roster, route))}
        elsewhere = {name for name, group in roster.groups.items() if cluster not in (None, group.cluster)}
        return {name: found[name] for name in sorted(found.keys() - elsewhere)}

    async def _missing(self, roster: Roster, route: TopicRoute) -> set[str]:
        """The topic's broker groups whose masters the route lacks."""
        missing = set(roster.unrouted(route))
        for name in self._instance.table.masterless(route.topic):  # the client's own memory covers the groups that are in no roster
            if name in roster.groups or not await self._instance.name_servers.was_retired(name):
                missing.add(name)
        # Such a group has returned since the route was fetched, or its entry still names a topic that was deleted.
        for name in sorted(roster.homes(route.topic) - route.brokers.keys() - missing):
            if not await self._denies_topic(roster.groups[name].broker_addrs[MASTER], route.topic):
                missing.add(name)
        return missing

    async def _denies_topic(self, address: str, topic: str) -> bool:
        """Whether the broker answers that it does not have the topic. False after any other failure."""
        try:
            await self._instance.ask(address, RequestCode.GET_TOPIC_CONFIG, {"topic": topic, "lo": "true"})
        except TrmqError as error:
            return isinstance(error, RemoteRefused) and error.code == ResponseCode.TOPIC_NOT_EXIST
        return False

    def _warn_of_disputed(self, roster: Roster) -> None:
        """Warn once of each group that is down, and that only some name servers know.

        If `trmq ha retire` did not know of a name server, that server brings the retired group back into the roster.
        """
        for name in roster.down():
            if name not in self._disputed and (knowing := roster.only_known_at(name)):
                self._disputed.add(name)
                servers = ", ".join(address_text(*address) for address in knowing)
                logger.warning(
                    "broker group %s is known only at name server %s, and is down: if it was retired, "
                    "retire it there too with `trmq ha retire`",
                    name,
                    servers,
                )

    async def gone(self, route: TopicRoute | None = None) -> list[str]:
        """The broker groups, of the route's topic or of all, of which no broker can be asked."""
        return [name for name, members in (await self.concerned(route=route)).items() if not members]

    async def running(self, cluster: str | None = None) -> dict[str, GroupAddresses]:
        """The broker groups that can answer a question. A warning names the others, once."""
        groups = await self.concerned(cluster)
        found = {name: members for name, members in groups.items() if members}
        warned = self._down
        self._down = sorted(groups.keys() - found.keys())
        if found and self._down and self._down != warned:
            logger.warning("the result is partial: %s; ask again later%s", without_master(self._down), retire_hint(self._down))
        return found

    async def check_complete(self, topic: str | None = None, cluster: str | None = None) -> None:
        """Raise `ConnectionLost` if a broker group of the topic or the cluster is down.

        A command calls this at its end, after it has shown what the running groups know.
        """
        route = None
        if topic is not None:
            try:
                route = await self._instance.route(topic)  # the one that the command has used
            except RouteNotFound:
                route = no_route(topic)
        roster = await self._instance.name_servers.roster()
        down = roster.down()
        gone = [name for name, members in (await self._concerned(roster, cluster, route)).items() if not members or name in down]
        if gone:
            raise ConnectionLost(f"the result is partial: {without_master(gone)}; ask again later{retire_hint(gone)}", definite=True)

    async def ask(
        self,
        groups: Mapping[str, GroupAddresses],
        code: int,
        fields: Mapping[str, str] | None = None,
        *,
        timeout: float = API_TIMEOUT,
        nothing: Collection[int] = (),
    ) -> dict[str, Command]:
        """The answer of each group. A group that refuses with a code in `nothing` is left out. Any other failure is raised.

        A refusal of access control counts as NO_PERMISSION, whatever its code."""
        told = await self.collect(groups, code, fields, timeout=timeout)
        for error in told.failures.values():
            if not isinstance(error, RemoteRefused) or usual_code(error.code, error.remark) not in nothing:
                raise error
        return dict(told.answers)

    async def collect(
        self, groups: Mapping[str, GroupAddresses], code: int, fields: Mapping[str, str] | None = None, *, timeout: float = API_TIMEOUT
    ) -> GroupAnswers:
        """Ask all groups in parallel, and return the failures together with the answers.

        Within a group, the master is asked first, and then the slaves by id. After a refusal, no other broker of the group is asked. Each
        group must have at least one address.
        """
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
        """Remember whether a slave has answered for the group, and warn when that begins."""
        if by_slave and name not in self._masterless:
            logger.warning("broker group %s has no master now: a slave answers for it, which may be a little behind", name)
        (self._masterless.add if by_slave else self._masterless.discard)(name)

    def masters(self, groups: Mapping[str, GroupAddresses]) -> tuple[list[str], list[str]]:
        """Returns the addresses of the masters, and the names of the groups without a master."""
        found = [members[MASTER] for _, members in sorted(groups.items()) if MASTER in members]
        return found, sorted(name for name, members in groups.items() if MASTER not in members)

    def every_master(self, groups: Mapping[str, GroupAddresses]) -> list[str]:
        """The masters, for a change that must reach all of them. Raises a definite `ConnectionLost` if a group has no master."""
        found, missing = self.masters(groups)
        if missing:
            remedy = f"do it when every master is back{retire_hint([name for name in missing if not groups[name]])}"
            raise ConnectionLost(f"nothing was changed: {without_master(missing)}; {remedy}", definite=True)
        return found


def no_route(topic: str) -> TopicRoute:
    """An empty route, for a topic that no running broker has."""
    return TopicRoute(topic, (), (), {})


def retire_hint(down: Collection[str]) -> str:
    """The end of an error's advice: how to retire a group whose brokers are all down. Empty if there is no such group."""
    return f", or run `trmq ha retire {min(down)}` if it is gone for good" if down else ""


def without_master(names: Collection[str]) -> str:
    """The text "broker group a has no master now"."""
    return f"broker group{'s' if len(names) > 1 else ''} {', '.join(names)} {'have' if len(names) > 1 else 'has'} no master now"

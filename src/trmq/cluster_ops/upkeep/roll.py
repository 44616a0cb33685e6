"""`Roll`: one round that makes the machines run what the operator's folder says.

    inspect all ─ start the stopped ones ─ change the voters ─ stop the removed ones ─ restart the changed ones ─ wait for all

A roll remembers no progress. It compares the folder with what the machines have now, so after an interruption it does only what is left.

Removed machines stop before the others restart. A restarted broker no longer registers at their name servers, which would then give
clients routes without a master.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial

import attrs

from trmq.client import Client
from trmq.cluster_ops.moving.session import Reporter
from trmq.cluster_ops.new_cluster.cluster_folder import ClusterFolder
from trmq.cluster_ops.new_cluster.folders import folder_name
from trmq.errors import ConfigError
from trmq.wire.signature import AWAITS_USERS

from .differences import changed_keys, is_file_of, refuse_older_folder, refuse_other_folder, store_paths, values_in
from .group_view import GroupView
from .lookout import Lookout
from .preparation import announce_metrics_token, keep_without_users
from .remote import HOME, REVISION, MachineFailed, MachineState, Remote
from .voters import change_voters, wanted_voters

MACHINE_LISTS = frozenset({"machines", "standbyMachines", "voterIds"})


@attrs.frozen
class RollOptions:
    only: Sequence[str] = ()
    """Touch only these machines. Empty: all."""
    command: str | None = None
    """The operator's command, which each machine runs while it is stopped."""
    restarts_all: bool = False
    waits: bool = True
    """Without it, each machine is restarted whether the cluster can spare it or not."""
    overwrites: bool = False
    """Also replace files that another copy of the folder has rolled out."""
    may_start_empty: bool = False
    """Also start a cluster that has had messages, although no machine has a store."""
    is_dry_run: bool = False


class Roll:
    """One round of a roll. `mq` signs as the operator."""

    def __init__(self, mq: Client, folder: ClusterFolder, remote: Remote, report: Reporter, options: RollOptions) -> None:
        self._mq = mq
        self._folder = folder
        self._remote = remote
        self._report = report
        self._options = options
        self._config = folder.any_machine()
        if unknown := [host for host in options.only if host not in self._config.all_hosts]:
            raise ConfigError(f"{unknown[0]} is not a machine of this cluster: choose from {', '.join(self._config.all_hosts)}")
        self._hosts = options.only or self._config.all_hosts
        self._has_all_machines = not options.only
        self._lookout = Lookout(mq, self._config, self._config.voter_id_of | folder.notes.removed, report)
        self._group_count = self._config.broker_groups
        """So many broker groups were in the file of each machine before this round."""

    async def run(self) -> list[str]:
        """Take all steps, and return the broker groups that still await their users. Raises `TrmqError` at the first failure."""
        states = {host: await self._inspect(host) for host in self._hosts}
        counts = [_group_count(state.text) for state in states.values() if state.file]
        self._group_count = min(counts, default=self._group_count if self._has_all_machines else 1)
        views = await self._lookout.groups()
        running = [host for host in self._hosts if states[host].is_active or _answers(host, views)]
        stopped = [host for host in self._hosts if host not in running]
        self._check_machines(states, running)
        announce_metrics_token(self._folder, views, self._report)
        states = await keep_without_users(self._folder, self._remote, states, self._report, is_dry_run=self._options.is_dry_run)
        reasons = {host: reason for host in running if (reason := self._reason_to_restart(host, states[host]))}
        self._check_cluster(states, views, restarts=bool(reasons))
        if self._options.is_dry_run:
            self._say_plan(stopped, reasons)
            return []
        revision = self._folder.note_revision().encode()
        files = {host: self._folder.files_of(folder_name(host)) | {REVISION: revision} for host in self._hosts}
        for host in running:
            await self._remote.copy(host, files[host])
        for host in stopped:
            self._report.say(f"{host}: starting")
            await self._remote.restart(host, files[host], self._options.command)
        if self._has_all_machines and self._options.waits:
            await change_voters(self._mq, self._config, self._lookout, self._report, self._in_use)
            await self._stop_removed()
        await self._restart_each(reasons, files)
        await self._lookout.wait("for the cluster to be ready", self._why_not_ready)
        self._folder.notes.is_new = False
        self._folder.commit()
        return [view.name for view in await self._lookout.groups() if view.master and AWAITS_USERS in view.reports[view.master].runtime]

    def _in_use(self, views: list[GroupView]) -> list[GroupView]:
        """The broker groups that may have messages, also if none of their brokers answers. A new one is left out until it has a master."""
        further = [
            view
            for number, view in enumerate(views[1:], 2)
            if view.is_founded or (number <= self._group_count and not view.is_blank_at(self._config.all_hosts))
        ]
        return [views[0], *further]

    def _text(self, host: str) -> str:
        return self._folder.text_of(folder_name(host))

    # --- before the first change

    async def _inspect(self, host: str) -> MachineState:
        try:
            return await self._remote.inspect(host, store_paths(self._text(host)))
        except MachineFailed as error:
            others = " ".join(other for other in self._hosts if other != host)
            remedy = (
                f"; to continue without that machine, give the other machines as arguments: trmq cluster roll {others}" if others else ""
            )
            raise MachineFailed(
                f"{error}\nThis round (one pass of the roll over the machines) has changed nothing; earlier rounds, if any, are not "
                f"undone{remedy}"
            ) from None

    def _check_machines(self, states: Mapping[str, MachineState], running: Sequence[str]) -> None:
        """Raise `ConfigError` if the folder would harm a machine."""
        for host, state in states.items():
            if host in running and state.is_stopped:
                raise ConfigError(
                    f"{host} runs trmq, but not as the systemd service: stop it there, and move its directory, with the data, to {HOME}"
                )
            refuse_other_folder(host, state.text, self._text(host), is_running=host in running)
            if not (self._options.overwrites or self._options.is_dry_run):
                refuse_older_folder(host, state.revision, self._folder.notes.revisions)

    def _check_cluster(self, states: Mapping[str, MachineState], views: list[GroupView], *, restarts: bool) -> None:
        """Raise `ConfigError` if this round would harm the cluster."""
        notes = self._folder.notes
        if self._has_all_machines:
            for view in self._in_use(views):
                wanted_voters(self._config, view)
        elif restarts and self._options.waits and (still_running := [host for host in notes.removed if _answers(host, views)]):
            raise ConfigError(
                f"{still_running[0]} was removed from the cluster, and must stop before other machines restart: run `trmq cluster roll` "
                "without machine names"
            )
        # All machines were lost, or the only ones with the messages were removed. An empty cluster would look healthy.
        may_start_empty = self._options.may_start_empty or (notes.is_new and not notes.removed)
        others_have_stores = not self._has_all_machines and views[0].is_founded
        if not (may_start_empty or others_have_stores or any(state.has_store for state in states.values())):
            raise ConfigError(
                "no machine has a data directory with data, so the cluster would start without its messages and users: run `trmq cluster "
                "restore`, or add the machines that have the data again; to start without data, add --start-empty"
            )

    def _reason_to_restart(self, host: str, state: MachineState) -> str:
        """Why a running machine must restart, or "" if it need not."""
        if keys := changed_keys(state.text, self._text(host)):
            changes = dict.fromkeys("the list of machines" if key in MACHINE_LISTS else key for key in keys)
            return f"for a change of {', '.join(changes)}"
        if self._options.command is not None:
            return "for your command"
        return "as you have asked" if self._options.restarts_all else ""

    def _say_plan(self, stopped: Sequence[str], reasons: Mapping[str, str]) -> None:
        for host in self._hosts:
            if host in stopped:
                self._report.say(f"{host}: would start")
            elif host in reasons:
                self._report.say(f"{host}: would restart {reasons[host]}")
            else:
                self._report.say(f"{host}: would get its certificates, and needs no restart")
        if self._has_all_machines:
            for host in self._folder.notes.removed:
                self._report.say(f"{host}: would leave the voters, and stop")

    # --- the changes

    async def _stop_removed(self) -> None:
        """Stop the machines that have left the folder. The master of each group has shown that they are no voters any more."""
        for host in list(self._folder.notes.removed):
            try:
                await self._retire(host)
            except MachineFailed as error:
                # The failure may be this computer's. The machine counts as gone only if the others answer, and it does not.
                views = await self._lookout.groups()
                if _answers(host, views) or views[0].master is None:
                    raise
                self._report.say(
                    f"{error}\n{host}: its brokers do not run. It has the cluster's secrets, so keep it switched off, or erase it."
                )
            del self._folder.notes.removed[host]
            self._folder.commit()

    async def _retire(self, host: str) -> None:
        """Stop one removed machine, unless its name leads to another machine by now."""
        state = await self._remote.inspect(host)
        if state.file and not is_file_of(host, state.text, self._text(self._hosts[0])):
            raise MachineFailed(
                f"the removed machine {host} was not stopped, because that name now leads to a machine whose configuration file has "
                "another machineName or another cluster's secret: check the name in DNS, and the command in --ssh"
            )
        self._report.say(f"{host}: stopping permanently")
        await self._remote.retire(host)
        self._report.say(f"{host}: stopped. Its data directory still has the messages, so erase {HOME} there.")

    async def _restart_each(self, reasons: Mapping[str, str], files: Mapping[str, Mapping[str, bytes]]) -> None:
        """Restart these machines, one at a time. Those with a problem come first, and the masters last."""
        left = list(reasons)
        while left:
            host = min(left, key=partial(_importance, self._in_use(await self._lookout.groups())))
            left.remove(host)
            if self._options.waits:
                await self._lookout.wait(f"until the cluster can work without {host}", partial(self._why_needed, host))
            self._report.say(f"{host}: restarting {reasons[host]}")
            await self._remote.restart(host, files[host], self._options.command)
            if self._options.waits:
                await self._lookout.wait(f"for {host} to return", partial(self._why_not_back, host))

    # --- the obstacles

    async def _why_needed(self, host: str, views: list[GroupView]) -> str:
        return _first(view.why_needed(host) for view in self._in_use(views))

    async def _why_not_back(self, host: str, views: list[GroupView]) -> str:
        views = self._in_use(views)
        return _first(view.why_unfit(host) for view in views) or await self._lookout.why_no_routes(host, views)

    async def _why_not_ready(self, views: list[GroupView]) -> str:
        """The obstacle to the end of the round. A new broker group and a new name server work only when all machines know them."""
        if not self._has_all_machines:
            return _first(view.why_unfit(host) for view in self._in_use(views) for host in self._hosts)
        if unfit := _first(view.why_unfit(host) for view in views for host in self._hosts):
            return unfit
        if self._config.application_user is not None:
            for view in views:
                if view.master and view.reports[view.master].config.get("initApplicationGroups", "0") != "0":
                    return f"{view.name} is creating the applications' user"
        return _first([await self._lookout.why_no_routes(host, views) for host in self._hosts])


def _group_count(text: str) -> int:
    """The number of broker groups that a machine runs with this file."""
    count = values_in(text).get("brokerGroups", "")
    return max(1, int(count)) if count.isdecimal() else 1


def _answers(host: str, views: list[GroupView]) -> bool:
    return any(view.answers(host) for view in views)


def _importance(views: list[GroupView], host: str) -> tuple[bool, int]:
    """A sort key for what the restart of a machine costs: whether it is fit, and then the number of its masters."""
    return not any(view.why_unfit(host) for view in views), [view.master for view in views].count(host)


def _first(obstacles: Iterable[str]) -> str:
    return next(filter(None, obstacles), "")

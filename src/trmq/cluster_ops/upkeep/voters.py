"""Makes the machines of the operator's folder the voters of each broker group, one change at a time."""

from __future__ import annotations

from collections.abc import Callable

from trmq.client import Client
from trmq.cluster_ops.moving.session import Reporter
from trmq.cluster_ops.new_cluster.machine_lists import VOTERS_MIN
from trmq.config import BrokerConfig
from trmq.config.fields import peer_entries
from trmq.config.machine import VOTE_PORT_STEP
from trmq.errors import ConfigError, TrmqError
from trmq.host import address_text
from trmq.remoting import parse_address

from .group_view import GroupView, VoterStep
from .lookout import Lookout

Choice = Callable[[list[GroupView]], list[GroupView]]


def wanted_voters(config: BrokerConfig, view: GroupView) -> list[str]:
    """The machines that should vote: those of the site that has the vote now. Only `trmq ha switch` moves it to the other site.

    Raises `ConfigError` if the folder has too few machines of that site, or lacks a voter that nobody has removed.
    """
    if unknown := [voter for voter in view.voters if voter not in view.reports]:
        raise ConfigError(
            f"{view.name} has the voter {unknown[0]}, which this cluster directory lacks: use the newest copy of the cluster directory"
        )
    staying = [host for host in view.voters if host in config.all_hosts]
    sites = [list(site) for site in (config.machine_hosts, config.standby_hosts) if set(site).intersection(staying)]
    # An operator has chosen voters from both sites, and they stay.
    wanted = sites[0] if len(sites) == 1 else staying
    if staying != view.voters and len(wanted) < VOTERS_MIN:
        raise ConfigError(
            f"{view.name} has the voters {', '.join(view.voters)}, and fewer than {VOTERS_MIN} machines would remain as voters without the "
            "machines that were removed from the cluster directory: if the cluster has a standby site, make its machines the voters with "
            "`trmq ha switch`; or add the removed machines again with `trmq cluster add-machine`, run `trmq cluster roll` so that the new "
            "machines join, and only then remove the old ones"
        )
    return wanted


async def change_voters(mq: Client, config: BrokerConfig, lookout: Lookout, report: Reporter, in_use: Choice) -> None:
    """Return when the master of each group that is `in_use` has shown its `wanted_voters`. Raises `ConfigError` or `Stalled`."""

    async def take_next_step(views: list[GroupView]) -> str:
        for view in in_use(views):
            if (step := view.step_towards(wanted_voters(config, view))) is None:
                continue
            if step.obstacle:
                return step.obstacle
            try:
                report.say(await _take(mq, config, view, step))
            except TrmqError as error:  # the next look shows what is left to do
                return f"the master of {view.name} has not changed its voters ({error})"
            return f"{view.name} is changing its voters from {', '.join(view.voters)}"
        return ""

    await lookout.wait("for the voters", take_next_step)


async def _take(mq: Client, config: BrokerConfig, view: GroupView, step: VoterStep) -> str:
    """Ask the master for one step, and return a sentence about its result. Raises `TrmqError`."""
    assert view.master is not None
    master = view.reports[view.master]
    if step.new_master:
        await mq.admin.elections.transfer(master.info.address, view.reports[step.new_master].info.address)
        return f"{step.new_master} is the master of {view.name} now"
    peers = dict(peer_entries(master.config["dLegerPeers"]))
    if step.add:
        vote_port = parse_address(master.info.address)[1] + VOTE_PORT_STEP
        peers[config.voter_id_of[step.add]] = address_text(step.add, vote_port)
    else:
        peers.pop(view.id_of(step.remove), None)
    await mq.admin.elections.change_voters(master.info.address, ";".join(f"{member}-{at}" for member, at in peers.items()))
    return f"{step.add} is a voter of {view.name} now" if step.add else f"{step.remove} is no longer a voter of {view.name}"

"""What a roll does before it restarts a machine, because the machine may return with a release that has stricter defaults."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import attrs

from trmq.cluster_ops.moving.session import Reporter
from trmq.cluster_ops.new_cluster.cluster_folder import ClusterFolder
from trmq.cluster_ops.new_cluster.scraping import needs_token, prometheus_lines, write_token
from trmq.config.properties import with_values

from .differences import values_in
from .group_view import GroupView
from .remote import MachineState, Remote

SWITCH = "authenticationEnabled"
NO_USERS = {SWITCH: "false"}


def announce_metrics_token(folder: ClusterFolder, views: Sequence[GroupView], report: Reporter) -> None:
    """Write the file with the token. Say what Prometheus needs, if the token is new, or a running broker does not know tokens yet."""
    if not needs_token(folder.any_machine()):
        return
    has_changed = write_token(folder)
    configs = [one.config for view in views for one in view.reports.values() if one.config]
    if has_changed or any("metricsToken" not in config for config in configs):
        warning = "Note: a machine that restarts with this release and these files refuses each scrape that lacks the token."
        report.say("\n".join([warning, *prometheus_lines(folder.top)]))


async def keep_without_users(
    folder: ClusterFolder, remote: Remote, states: Mapping[str, MachineState], report: Reporter, *, is_dry_run: bool
) -> dict[str, MachineState]:
    """Write into the files of a cluster that has been running without users that it has none. Returns the machines' new states.

    Without that line, a machine refuses to start. Each release reads it, and it changes nothing in a running machine. So the machines get
    it at once, and one that returns with its former file after a failed upgrade starts too.
    """
    found = dict(states)
    lacking = [host for host, state in states.items() if state.file and SWITCH not in values_in(state.text)]
    if not lacking or folder.any_machine().authentication_enabled:
        return found
    report.say(f"This cluster has no users, and a machine then starts only with {SWITCH}=false. The roll adds that line to all files.")
    if is_dry_run:
        return found
    folder.commit(folder.edited_machines(NO_USERS))
    for host in lacking:
        found[host] = attrs.evolve(states[host], file=with_values(states[host].text, NO_USERS).encode())
        await remote.replace_settings(host, found[host].file)
    return found

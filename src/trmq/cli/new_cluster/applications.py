"""`trmq cluster add-application`: a user, its topics, and a folder for its application."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from trmq.cli.base.progress import Progress
from trmq.client import Client
from trmq.cluster_ops.new_cluster.cluster_folder import open_folder
from trmq.cluster_ops.new_cluster.folders import CONF, OPERATOR
from trmq.cluster_ops.upkeep.applications import Rights, add_application
from trmq.errors import ConfigError
from trmq.wire.names import check_group, check_topic

from .common import FOLDER, Folder, Names, connected


def add_application_cluster(
    name: str, /, *, send: Names = None, consume: Names = None, group: Names = None, folder: Folder = FOLDER
) -> int:
    """Create a user who may use only the given topics, create these topics, and write a directory for the user's application.

    Run the command again to allow more.

    Example: trmq cluster add-application billing --consume orders --send invoices

    Parameters
    ----------
    name
        The name of the user and of its directory.
    send
        A topic to which the user may send; may be repeated. A name that ends with * allows all topics with that prefix, and creates none.
    consume
        A topic that the user may consume; may be repeated.
    group
        A consumer group that the user may use; may be repeated. [default: the user's name]
    """
    topics = [*(send or ()), *(consume or ())]
    groups = group or ([name] if consume else [])
    rights = _rights(send or (), consume or (), groups)
    with open_folder(folder) as cluster:
        if not cluster.any_machine().authentication_enabled:
            raise ConfigError(
                "this cluster has no users (authenticationEnabled is off), so no user was created, and none is needed: to let an "
                "application connect, give it the directory `applications` from the cluster directory"
            )

        async def work(mq: Client, report: Progress) -> None:
            await add_application(mq, cluster, name, rights)
            present = await mq.admin.topics()
            for topic in dict.fromkeys(topics):
                if topic not in present and not topic.endswith("*"):
                    await mq.admin.create_topic(topic)
                    report.say(f"The topic {topic} is created.")

        connected(cluster.top / OPERATOR / CONF, work)
    for what, names in ("send to", send), ("consume", consume), ("use the consumer groups", groups):
        if names:
            print(f"The user {name} may {what} {', '.join(names)}.")
    print(
        f"\nNext, copy {cluster.top / name} to the application. trmq's Python client reads the {CONF} in it. For other languages, run a "
        "sidecar proxy:"
    )
    print(f"  trmq proxy -c {shlex.quote(f'{name}/{CONF}')}")
    return 0


def _rights(send: Sequence[str], consume: Sequence[str], groups: Sequence[str]) -> Rights:
    """The least rights for these topics and consumer groups. Raises `ConfigError` for a name that no broker would accept."""
    if not (send or consume or groups):
        raise ConfigError("say what the application may do: give --send TOPIC or --consume TOPIC")
    rights: dict[str, set[str]] = {}
    for kind, names, action in ("Topic", send, "Pub"), ("Topic", consume, "Sub"), ("Group", groups, "Sub"):
        for name in names:
            check = check_topic if kind == "Topic" else check_group
            if name != "*" and (problem := check(name.removesuffix("*"))):
                raise ConfigError(problem)
            rights.setdefault(f"{kind}:{name}", set()).add(action)
    return rights

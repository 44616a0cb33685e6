"""`trmq user`: users and their policies. A password is never an argument, because other users of the machine could read it."""

from __future__ import annotations

import getpass
import sys

from trmq.cli.base.options import Change, Format, NameServer
from trmq.cli.base.output import Output, show
from trmq.cli.base.session import with_client
from trmq.client import Client
from trmq.errors import ConfigError


def _password() -> str:
    return getpass.getpass("Password: ") if sys.stdin.isatty() else sys.stdin.readline().rstrip("\r\n")


def _words(text: str) -> list[str]:
    return text.replace(",", " ").split()


def list_user(*, cluster: str | None = None, namesrv: NameServer = None, output: Format = Output.table) -> int:
    """List the users. (mqadmin listUser)"""

    async def work(mq: Client) -> None:
        users = await mq.admin.access.users(cluster=cluster)
        show([{"user": one.name, "super": one.is_super, "enabled": one.enabled} for one in users], output, empty="no users")

    return with_client(work, namesrv)


def create_user(user: str, *, super: bool = False, cluster: str | None = None, namesrv: NameServer = None) -> int:
    """Create a user. The password is read from standard input. A `--super` user may do everything. (mqadmin createUser)"""
    password = _password()
    return with_client(lambda mq: mq.admin.access.create_user(user, password, is_super=super, cluster=cluster), namesrv)


def update_user(
    user: str,
    *,
    password: bool = False,
    super: Change = None,
    enabled: Change = None,
    cluster: str | None = None,
    namesrv: NameServer = None,
) -> int:
    """Change a user. `--password` reads a new one from standard input. (mqadmin updateUser)"""
    new = _password() if password else None
    return with_client(
        lambda mq: mq.admin.access.update_user(user, password=new, is_super=super, enabled=enabled, cluster=cluster), namesrv
    )


def delete_user(user: str, *, yes: bool = False, cluster: str | None = None, namesrv: NameServer = None) -> int:
    """Delete a user and its policies; needs --yes. (mqadmin deleteUser)"""
    if not yes:
        raise ConfigError(f"deleting user {user} loses its policies; add --yes to do it")
    return with_client(lambda mq: mq.admin.access.delete_user(user, cluster=cluster), namesrv)


def allow_user(
    user: str, resource: str, actions: str, *, ips: str = "", default: bool = False, cluster: str | None = None, namesrv: NameServer = None
) -> int:
    """Allow actions on a resource. This replaces the user's entry for that resource. (mqadmin createAcl)

    Example: trmq user allow shop 'Topic:orders-*' Pub,Sub --ips 127.0.0.0/8

    Parameters
    ----------
    resource
        Topic:NAME, Group:NAME, Cluster:NAME or *. A name may end with *.
    actions
        Some of All, Pub, Sub, Create, Update, Delete, Get, List, with commas between them.
    ips
        Only from these addresses or networks.
    default
        The entry counts only where no other one fits.
    """
    return with_client(
        lambda mq: mq.admin.access.allow(user, resource, *_words(actions), source_ips=_words(ips), default=default, cluster=cluster),
        namesrv,
    )


def deny_user(
    user: str, resource: str, actions: str, *, ips: str = "", default: bool = False, cluster: str | None = None, namesrv: NameServer = None
) -> int:
    """Deny actions on a resource. The arguments are those of `trmq user allow`. (mqadmin createAcl -d Deny)"""
    return with_client(
        lambda mq: mq.admin.access.deny(user, resource, *_words(actions), source_ips=_words(ips), default=default, cluster=cluster), namesrv
    )


def revoke_user(user: str, resource: str, *, default: bool = False, cluster: str | None = None, namesrv: NameServer = None) -> int:
    """Remove the user's entry for a resource. (mqadmin deleteAcl)"""
    return with_client(lambda mq: mq.admin.access.revoke(user, resource, default=default, cluster=cluster), namesrv)


def show_user(user: str | None = None, *, cluster: str | None = None, namesrv: NameServer = None, output: Format = Output.table) -> int:
    """The policy entries of a user, or of all users. (mqadmin getAcl, listAcl)"""

    async def work(mq: Client) -> None:
        rows = [
            {
                "user": one.user,
                "resource": one.resource,
                "actions": ",".join(one.actions),
                "decision": "Allow" if one.allows else "Deny",
                "ips": ",".join(one.source_ips),
                "default": one.is_default,
            }
            for one in await mq.admin.access.permissions(user, cluster=cluster)
        ]
        show(rows, output, empty="no policy entries")

    return with_client(work, namesrv)

"""`trmq user`: users and their policies. A password is never an argument, because other users of the machine could read it."""

from __future__ import annotations

import getpass
import json
import os
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from trmq.cli.base.options import Change, Format, NameServer
from trmq.cli.base.output import Output, show
from trmq.cli.base.session import of_all_groups, with_client
from trmq.client import Client
from trmq.client.admin.access import by_broker_group
from trmq.client.internals import configured_users
from trmq.common.installation import needs_extra
from trmq.common.plain_text import escape_controls
from trmq.errors import ConfigError

from .limits import limit_user as limit_user

BrokerGroup = Annotated[str | None, Parameter(name=["--broker", "-b"], help="Only this broker group (brokerName).")]


def _password() -> str:
    """Ask for a password without echo on a terminal. Otherwise read one line of standard input."""
    return getpass.getpass("Password: ") if sys.stdin.isatty() else sys.stdin.readline().rstrip("\r\n")


def _words(text: str) -> list[str]:
    return text.replace(",", " ").split()


def list_user(*, cluster: str | None = None, namesrv: NameServer = None, output: Format = Output.table) -> int:
    """List the users. (mqadmin listUser)"""

    async def work(mq: Client) -> None:
        users = await mq.admin.access.users(cluster=cluster)
        rows = [{"user": one.name, "super": one.is_super, "enabled": one.enabled, "send_rate": one.send_rate or None} for one in users]
        if any(one.has_two_passwords for one in users):
            rows = [row | {"two_passwords": one.has_two_passwords} for row, one in zip(rows, users, strict=True)]
        show(rows, output, empty="no users")

    return with_client(of_all_groups(work, cluster=cluster), namesrv)


def create_user(user: str, *, super: bool = False, cluster: str | None = None, namesrv: NameServer = None) -> int:
    """Create a user. The password is read from standard input. A `--super` user may do everything. (mqadmin createUser)"""
    password = _password()
    return with_client(lambda mq: mq.admin.access.create_user(user, password, is_super=super, cluster=cluster), namesrv)


def update_user(
    user: str,
    *,
    password: bool = False,
    keep_old: bool = False,
    drop_old: bool = False,
    super: Change = None,
    enabled: Change = None,
    cluster: str | None = None,
    namesrv: NameServer = None,
) -> int:
    """Change a user. (mqadmin updateUser)

    Example: trmq user update shop --password --keep-old
    Example: trmq user update shop --drop-old

    Parameters
    ----------
    password
        Read a new password from standard input. The old password stops working at once.
    keep_old
        With --password: accept the old password too, so that applications can change one by one.
    drop_old
        Revoke the old password that --keep-old has kept.
    """
    changes_more = super is not None or enabled is not None
    if drop_old:
        if password or keep_old or changes_more:
            raise ConfigError("--drop-old cannot be combined with another change: give it alone")
        return with_client(lambda mq: mq.admin.access.drop_old_password(user, cluster=cluster), namesrv)
    if keep_old:
        if not password or changes_more:
            raise ConfigError("--keep-old needs a new password, and cannot be combined with another change: give only --password with it")
        added = _password()
        return with_client(lambda mq: mq.admin.access.add_password(user, added, cluster=cluster), namesrv)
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
        The entry applies only if no other entry matches.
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
    """Remove the user's policy entry for a resource. (mqadmin deleteAcl)"""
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

    return with_client(of_all_groups(work, cluster=cluster), namesrv)


def export_user(*, broker: BrokerGroup = None, cluster: str | None = None, namesrv: NameServer = None) -> int:
    """Print all users and their policies as JSON, for `trmq user apply`. It has no passwords.

    Example: trmq user export > users.json
    """
    from trmq.cluster_ops.definitions.user_file import encode_users  # imported late: these need much of the broker
    from trmq.cluster_ops.definitions.user_plan import merged, users_of

    async def work(mq: Client) -> None:
        groups = await by_broker_group(mq.admin.access, cluster, broker)
        print(encode_users(merged({group: await users_of(access) for group, access in groups.items()})))

    return with_client(work, namesrv)


def convert_user(files: list[Path], /, *, passwords: Path) -> int:
    """Print the accounts of Apache's plain_acl.yml as JSON for `trmq user apply`. This needs no cluster.

    No user gains a permission. Whatever cannot be converted is reported on standard error.

    Example: trmq user convert plain_acl.yml --passwords passwords.json > users.json

    Parameters
    ----------
    files
        plain_acl.yml, and the files of conf/acl if the broker has any.
    passwords
        A new file for the passwords. Only you can read it.
    """
    if find_spec("yaml") is None:
        raise ConfigError(f"reading plain_acl.yml {needs_extra('yaml')}")
    from trmq.cluster_ops.definitions.plain_acl import convert
    from trmq.cluster_ops.definitions.plain_acl_file import AclFile
    from trmq.cluster_ops.definitions.user_file import encode_users

    done = convert([AclFile(file) for file in files])
    for note in done.notes:
        print(escape_controls(f"trmq: {note}"), file=sys.stderr)
    if not done.users:
        raise ConfigError(
            "there is no account that can become a user in these files: also give the files in Apache's conf/acl, or use `trmq user create`"
        )
    _write_passwords(passwords, done.passwords)
    print(encode_users(done.users))
    return 0


def _write_passwords(path: Path, passwords: dict[str, str]) -> None:
    """Write a new file of passwords that only its owner can read. Raises `ConfigError`, also if the file exists."""
    try:
        with open(path.expanduser(), "x", encoding="utf-8", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(json.dumps(passwords, indent=2) + "\n")
    except FileExistsError:
        raise ConfigError(f"{path} exists, and may hold other passwords: remove it, or give another name") from None
    except OSError as error:
        raise ConfigError(f"cannot write {path}: {error.strerror}") from None


def apply_user(
    file: Annotated[Path, Parameter(allow_leading_hyphen=True)],
    /,
    *,
    passwords: Annotated[Path | None, Parameter(allow_leading_hyphen=True)] = None,
    dry_run: bool = False,
    broker: BrokerGroup = None,
    cluster: str | None = None,
    namesrv: NameServer = None,
) -> int:
    """Give each user of a file exactly its type, status and policies, in each broker group. Other users stay as they are.

    The whole file is checked before the first change. If a broker then refuses a change or fails, run the command again.

    Example: trmq user apply users.json --passwords passwords.json --dry-run

    Parameters
    ----------
    file
        JSON as `trmq user export` prints it. With -, it is read from standard input.
    passwords
        A JSON file, or -, with {"NAME": "PASSWORD"} for each user that must be created. An existing user keeps its password.
    dry_run
        Print the changes, and make none.
    """
    from trmq.cluster_ops.definitions.user_file import read_passwords, read_users
    from trmq.cluster_ops.definitions.user_plan import Step, plan, users_of

    from .planned_steps import run_steps

    wanted = read_users(file)
    secrets = read_passwords(passwords) if passwords else {}

    async def work(mq: Client) -> None:
        steps: list[Step] = []
        for group, access in (await by_broker_group(mq.admin.access, cluster, broker)).items():
            steps += plan(access, group, await users_of(access), wanted, secrets, await configured_users(access))
        await run_steps(steps, dry_run=dry_run)

    return with_client(work, namesrv)

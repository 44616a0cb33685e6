"""Keeps the users of a running cluster and the folders of their applications alike.

A new password is always saved in the operator's folder before the cluster gets it. So an interrupted command can be repeated.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from trmq.client import Client
from trmq.client.admin.access import User, by_broker_group
from trmq.cluster_ops.new_cluster.cluster_folder import ClusterFolder, Files
from trmq.cluster_ops.new_cluster.folders import CA_CERTIFICATE, CONF, OPERATOR, RESERVED, folder_name, new_user
from trmq.cluster_ops.survey.cluster import now_ms
from trmq.config.properties import format_properties
from trmq.credentials import Credentials
from trmq.errors import ConfigError

NAME = re.compile(r"[A-Za-z0-9][\w-]{0,63}", re.ASCII)
Rights = Mapping[str, set[str]]
"""The actions on each resource, such as Pub on Topic:orders."""


async def add_application(mq: Client, folder: ClusterFolder, name: str, rights: Rights) -> None:
    """Write the folder `name`, create the user of that name, and add these rights to those that it has. Raises `TrmqError`."""
    user = _user_in(folder, name)
    groups = await by_broker_group(mq.admin.access, None, None)
    lacking = [access for access in groups.values() if name not in {one.name for one in await access.users()}]
    # A user that was deleted gets a new password too, because the old one may have leaked.
    if len(lacking) == len(groups):
        is_new = user is None
        user = new_user(name)
        folder.notes.password_times[name] = now_ms()
        folder.commit(_application_files(folder, user) if is_new else folder.edited(name, {"secretKey": user.secret_key}))
    elif user is None:
        raise ConfigError(
            f"the cluster has a user {name} already: choose another name, or give that user permissions with `trmq user allow`"
        )
    for access in lacking:
        await access.create_user(name, user.secret_key)
    # The groups may differ after an interruption, so each keeps what it has.
    for access in groups.values():
        entries = {one.resource: one for one in await access.permissions(name) if not one.is_default}
        for resource, actions in rights.items():
            if (entry := entries.get(resource)) is None:
                await access.allow(name, resource, *sorted(actions))
            elif not entry.allows:
                raise ConfigError(f"{name} is denied {resource}: first remove that with `trmq user revoke {name} '{resource}'`")
            elif not actions <= set(entry.actions) and "All" not in entry.actions:
                await access.allow(name, resource, *sorted(actions.union(entry.actions)), source_ips=entry.source_ips)


def _user_in(folder: ClusterFolder, name: str) -> Credentials | None:
    """The user in the application's folder `name`, or None if that is new. Raises `ConfigError` if the name does not suit."""
    if not NAME.fullmatch(name):
        raise ConfigError(f"{name!r} is not a valid name for a directory and a user: use up to 64 letters, digits, - and _")
    taken = {*RESERVED, *map(folder_name, folder.any_machine().all_hosts)}
    config = folder.applications().get(name)
    if name.lower() in taken or ((folder.top / name / CONF).exists() and (config is None or config.access_key != name)):
        raise ConfigError(f"{folder.top / name} is used for something else: choose another name for the application")
    return None if config is None else config.client_user


def _application_files(folder: ClusterFolder, user: Credentials) -> Files:
    """The files of a new application. Nothing of the operator's own file is copied, which may have keys that are not meant for it."""
    config = folder.any_machine()
    values = {"machines": ";".join(config.all_hosts), "machineNamesrvPort": str(config.machine_namesrv_port)}
    files: Files = {}
    if (authority := folder.files_of(OPERATOR).get(CA_CERTIFICATE)) is not None:
        values |= {"tls.enable": "true", "tls.client.trustCertPath": CA_CERTIFICATE}
        files[f"{user.access_key}/{CA_CERTIFICATE}"] = authority
    values |= {"accessKey": user.access_key, "secretKey": user.secret_key}
    comment = f"# For the application {user.access_key}, and for its sidecar proxy. Paths are relative to this file.\n"
    return files | {f"{user.access_key}/{CONF}": (comment + format_properties(values)).encode()}


def folders_of(folder: ClusterFolder, user: str) -> list[str]:
    """The names of the applications' folders that have this user."""
    return [name for name, config in folder.applications().items() if config.access_key == user]


async def change_password(mq: Client, folder: ClusterFolder, user: str) -> bool:
    """Give the user a new password beside its old one, and write it into its folders. Raises `TrmqError`.

    Returns False, and changes nothing, if the user has two passwords already. A third would end the one that applications still use.
    """
    if user not in folder.notes.new_passwords:
        if not (found := await _users_named(mq, user)):
            raise ConfigError(f"the cluster has no user {user}: create it again with `trmq cluster add-application`")
        if any(one.has_two_passwords for one in found):
            return False
        folder.notes.new_passwords[user] = new_user(user).secret_key
        folder.commit()
    await mq.admin.access.add_password(user, folder.notes.new_passwords[user])
    folder.notes.password_times[user] = now_ms()
    values = {"secretKey": folder.notes.new_passwords.pop(user)}
    folder.commit({path: text for name in folders_of(folder, user) for path, text in folder.edited(name, values).items()})
    return True


async def mend_restored_users(mq: Client, folder: ClusterFolder, since_ms: int) -> list[str]:
    """After a restore, give the users the passwords that their folders have got since the backup.

    An older password in a folder is not set: this copy of the folder may have missed a change. Returns sentences for the operator.
    """
    sentences = []
    passwords = {config.access_key: config.secret_key for config in folder.applications().values()}
    for access in (await by_broker_group(mq.admin.access, None, None)).values():
        users = {one.name: one for one in await access.users()}
        for name in sorted(passwords.keys() - users.keys()):
            sentences.append(f"The backup lacks the user {name}: `trmq cluster add-application` creates it again, with a new password.")
        for name, user in users.items():
            if name in passwords and folder.notes.password_times.get(name, 0) >= since_ms:
                await access.update_user(name, password=passwords[name])
                sentences.append(f"{name} keeps its present password. The password in the backup is not valid.")
            elif user.has_two_passwords:
                sentences.append(f"Warning: {name} has its old password again. Revoke it with `trmq user update {name} --drop-old`.")
    return list(dict.fromkeys(sentences))


async def _users_named(mq: Client, name: str) -> list[User]:
    """The user as the broker groups have it. It comes twice if they disagree."""
    return [one for one in await mq.admin.access.users() if one.name == name]

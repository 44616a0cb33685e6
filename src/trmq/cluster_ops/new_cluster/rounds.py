"""The changes that take several rounds of restarts: of the operator's password, and of the brokers' secret.

In each round, machines with the former file and machines with the new one accept each other. So a round may begin only when all machines
run the files of the last one. Only `trmq cluster roll` sees that, and it then calls `next_round`.
"""

from __future__ import annotations

from trmq.config.access import FIRST_USER
from trmq.config.fields import INNER_USER
from trmq.credentials import Credentials
from trmq.errors import ConfigError

from .cluster_folder import ClusterFolder, Files, Step, Values
from .folders import OPERATOR, as_json, new_user

OPERATOR_USER = "initAuthenticationUser"
SECOND_OPERATOR_USER = "secondInitAuthenticationUser"
SECRET = "innerClientAuthenticationCredentials"
SECOND_SECRET = "secondInnerClientAuthenticationCredentials"
FORMER_SECRET = "formerInnerClientAuthenticationCredentials"

# The names of the changes, which the operator reads.
OF_PASSWORD = "the operator's password"
OF_SECRET = "the brokers' secret"
OF_RESTORE = "the secret of the restored passwords"


def begin_password_change(folder: ClusterFolder) -> None:
    """Begin to give the operator a new password, unless that has begun. First the machines accept both, and then only the new one."""
    config = folder.any_machine()
    assert config.first_user is not None
    if OF_PASSWORD in folder.notes.changes:
        return
    _refuse_other_change(config.second_init_authentication_user, SECOND_OPERATOR_USER)
    new = new_user(config.first_user.access_key)
    accept_both = Step({OPERATOR_USER: as_json(new, FIRST_USER), SECOND_OPERATOR_USER: as_json(config.first_user, FIRST_USER)})
    end_old = Step({SECOND_OPERATOR_USER: None}, operator={"accessKey": new.access_key, "secretKey": new.secret_key})
    _begin(folder, OF_PASSWORD, accept_both, end_old)


def begin_secret_change(folder: ClusterFolder) -> None:
    """Begin to give the brokers a new secret, unless that has begun. All learn it, then all sign with it, and then all forget the old."""
    config = folder.any_machine()
    if config.inner_credentials is None:
        raise ConfigError("this cluster has no users, and so no secret: there is nothing to change")
    if OF_SECRET in folder.notes.changes:
        return
    _refuse_other_change(config.second_inner_client_authentication_credentials, SECOND_SECRET)
    old = as_json(config.inner_credentials, INNER_USER)
    new = as_json(new_user(config.inner_credentials.access_key), INNER_USER)
    folder.notes.former_secrets[old] = 0
    # The default token follows the secret. Prometheus has the present one, so the files keep that.
    learn_new = Step({SECOND_SECRET: new, "metricsToken": config.metrics_token or None})
    _begin(folder, OF_SECRET, learn_new, Step({SECRET: new, SECOND_SECRET: old}), Step({SECOND_SECRET: None}))


def lend_former_secret(folder: ClusterFolder, secret: Credentials) -> None:
    """Give the machines an earlier secret for one start, in which they encrypt a restored store's passwords with the present one."""
    _begin(folder, OF_RESTORE, Step({FORMER_SECRET: as_json(secret, INNER_USER)}), Step({FORMER_SECRET: None}))


def next_round(folder: ClusterFolder, now_ms: int) -> tuple[list[str], list[str]]:
    """Write the next step of each unfinished change. Call this only when all machines run the present files.

    Returns the names of the changes that go on, and of those that have ended.
    """
    changes = folder.notes.changes
    ended = [name for name, steps in changes.items() if not steps]
    for name in ended:
        del changes[name]
    if OF_SECRET in ended:
        folder.notes.former_secrets = {secret: end_ms or now_ms for secret, end_ms in folder.notes.former_secrets.items()}
    folder.commit(_files_after(folder, [steps.pop(0) for steps in changes.values()]))
    return list(changes), ended


def _begin(folder: ClusterFolder, name: str, first: Step, *later: Step) -> None:
    folder.notes.changes[name] = list(later)
    folder.commit(_files_after(folder, [first]))


def _files_after(folder: ClusterFolder, steps: list[Step]) -> Files:
    """The files that these steps change."""
    machines: Values = {}
    operator: Values = {}
    for step in steps:
        machines |= step.machines
        operator |= step.operator
    return (folder.edited_machines(machines) if machines else {}) | (folder.edited(OPERATOR, operator) if operator else {})


def _refuse_other_change(value: str, key: str) -> None:
    """Raise `ConfigError` if an operator has begun a change by hand. Some machines may still need the value of this second key."""
    if value:
        raise ConfigError(
            f"the machines' files have {key}, so a change of a password or secret is under way: finish that change, and remove that setting"
        )

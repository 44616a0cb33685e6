"""The folders of `trmq cluster init`: one for each machine, one for applications, one for the operator, and one with the CA's key."""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

import attrs

from trmq.config.access import FIRST_USER
from trmq.config.fields import INNER_USER
from trmq.config.machine import derived_metrics_token
from trmq.credentials import Credentials
from trmq.errors import ConfigError

APPLICATIONS = "applications"
OPERATOR = "operator"
AUTHORITY = "ca"
UPKEEP = "upkeep"
"""The folder in which the later commands keep what they must remember."""
RESERVED = APPLICATIONS, OPERATOR, AUTHORITY, UPKEEP
"""No machine and no further application may have these names."""
IGNORE_ALL = {".gitignore": b"*\n"}
"""Each folder has this file, which keeps its secrets out of git."""
CONF = "trmq.conf"
CA_CERTIFICATE = "ca.pem"
CA_KEY = "ca.key"
CERTIFICATE = "server.pem"
KEY = "server.key"
METRICS_TOKEN = "metrics-token"
"""The file in the operator's folder from which Prometheus reads the machines' metricsToken."""
Folders = dict[str, dict[str, bytes]]
"""The content of each file, by its folder and its name."""


def new_user(name: str) -> Credentials:
    """Make a user with a random password. The password needs no quotes in a shell, a file or a URL."""
    return Credentials(name, os.urandom(20).hex())


def as_json(user: Credentials, members: tuple[str, str]) -> str:
    """Encode a user as the JSON value of a configuration key. `members` has the JSON keys for its name and its password."""
    return json.dumps(dict(zip(members, (user.access_key, user.secret_key), strict=True)), separators=(",", ":"))


def folder_name(host: str) -> str:
    """The name of a machine's folder. `scp` and Windows take no colon, which an IPv6 address has."""
    return host.replace(":", "_")


@attrs.frozen
class NewCluster:
    """The choices of `trmq cluster init` and the new users, from which all files of the cluster are made."""

    hosts: Sequence[str]
    groups: int = 1
    extra_names: Sequence[str] = ()
    """Further names or addresses for each machine's certificate."""
    has_users: bool = True
    has_tls: bool = True
    has_sync_flush: bool = True
    root: Credentials = attrs.field(factory=lambda: new_user("root"))
    """The operator's user."""
    brokers: Credentials = attrs.field(factory=lambda: new_user("brokers"))
    """The user with which the servers sign their requests to each other."""
    application: Credentials = attrs.field(factory=lambda: new_user("app"))

    def folders(self) -> Folders:
        """Build all files in memory. With TLS, each call makes a new CA and new keys."""
        texts = {folder_name(host): self.machine_file(host) for host in self.hosts}
        texts[APPLICATIONS] = self._client_file("For applications, and for their sidecar proxies.", self.application)
        texts[OPERATOR] = self._client_file("For the operator's commands. Do not give this file to applications.", self.root)
        folders = {name: {CONF: text.encode()} for name, text in texts.items()}
        if self.has_users:
            folders[OPERATOR][METRICS_TOKEN] = f"{derived_metrics_token(self.brokers)}\n".encode()
        if self.has_tls:
            from trmq.tls.authority import Authority, new_key

            authority = Authority.new()
            folders[AUTHORITY] = {CA_KEY: authority.key}
            for files in folders.values():
                files[CA_CERTIFICATE] = authority.certificate
            for host in self.hosts:
                key = new_key()
                folders[folder_name(host)] |= {KEY: key, CERTIFICATE: authority.issue(key, [host, *self.extra_names])}
        return folders

    def machine_file(self, host: str) -> str:
        """The text of one machine's `trmq.conf`."""
        lines = [
            "# For `trmq serve -c` on one machine. Paths are relative to this file.",
            "# The machines' files differ only in machineName. Change them with `trmq cluster configure` and `add-machine`.",
            f"machines={';'.join(self.hosts)}",
            f"machineName={host}",
            f"brokerGroups={self.groups}",
            "storePathRootDir=store",
            f"flushDiskType={'SYNC_FLUSH' if self.has_sync_flush else 'ASYNC_FLUSH'}",
        ]
        if self.has_tls:
            lines += [
                "",
                "tls.server.mode=enforcing",
                f"tls.server.certPath={CERTIFICATE}",
                f"tls.server.keyPath={KEY}",
                f"tls.client.trustCertPath={CA_CERTIFICATE}",
            ]
        if self.has_users:
            lines += [
                "",
                "authenticationEnabled=true",
                "authorizationEnabled=true",
                "clusterAuthenticationEnabled=true",
                "consoleLoginRequired=true",
                "bindRepliesToUser=true",
                f"initAuthenticationUser={as_json(self.root, FIRST_USER)}",
                f"innerClientAuthenticationCredentials={as_json(self.brokers, INNER_USER)}",
                "# The next two settings are only for the first start. A broker group that you add later gets its users from `trmq "
                "cluster add`.",
                f"initApplicationUser={as_json(self.application, FIRST_USER)}",
                f"initApplicationGroups={self.groups}",
            ]
        else:
            lines += ["", "authenticationEnabled=false"]
        return "\n".join([*lines, ""])

    def _client_file(self, purpose: str, user: Credentials) -> str:
        """The text of a `trmq.conf` for clients that sign as `user`. `purpose` becomes its first comment."""
        lines = [f"# {purpose} Paths are relative to this file.", f"machines={';'.join(self.hosts)}"]
        if self.has_tls:
            lines += ["tls.enable=true", f"tls.client.trustCertPath={CA_CERTIFICATE}"]
        if self.has_users:
            lines += [f"accessKey={user.access_key}", f"secretKey={user.secret_key}"]
        return "\n".join([*lines, ""])


def write_new(top: Path, folders: Mapping[str, Mapping[str, bytes]]) -> None:
    """Write these folders into `top`. They are filled in a temporary folder first, and then renamed into place.

    Raises `ConfigError` if one of the folders exists, or the disk refuses. No part of them is left then.
    """
    for name in folders:
        if os.path.lexists(top / name):
            raise ConfigError(f"{top / name} exists, and may have the secrets of a cluster: give another --folder, or move it away")
    try:
        top.mkdir(0o700, parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=top) as draft:
            for name, files in folders.items():
                Path(draft, name).mkdir(0o700)
                for file, content in {**files, **IGNORE_ALL}.items():
                    write_file(Path(draft, name, file), content)
            for name in folders:
                Path(draft, name).rename(top / name)
    except OSError as error:
        raise ConfigError(f"cannot write into {top} ({error.strerror}): give another --folder") from None


def write_file(path: Path, content: bytes, *, is_public: bool = False) -> None:
    """Replace the file in one step. Only its owner can read it, unless it `is_public` or a certificate."""
    with tempfile.NamedTemporaryFile(dir=path.parent, delete=False) as draft:
        draft.write(content)
        draft.flush()
        os.fsync(draft.fileno())
    if is_public or path.name in (CERTIFICATE, CA_CERTIFICATE):
        os.chmod(draft.name, 0o644)
    os.replace(draft.name, path)

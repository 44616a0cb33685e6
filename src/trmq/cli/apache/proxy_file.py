"""Translates `rmq-proxy.json`, the file of Apache's proxy, into the broker keys that trmq's proxy reads.

Source: `ProxyConfig`, `AuthConfig`.
"""

from __future__ import annotations

import json
import re
from pathlib import Path

from trmq.config import BrokerConfig
from trmq.config.load import Setting, attributes
from trmq.config.properties import read_properties
from trmq.errors import ConfigError

from .environment import conf_folder

OF_PROXY = (
    "namesrvAddr",
    "maxDelayTimeMills",
    "minInvisibleTimeMillsForRecv",
    *(key for key in attributes(BrokerConfig) if key.startswith(("grpc", "remoting"))),
)
"""The keys that are taken from the file in both modes, under the same names."""
CHECKS = ("authenticationEnabled", "authorizationEnabled")
PLUG_INS = ("authenticationProvider", "authorizationProvider", "authenticationMetadataProvider", "authorizationMetadataProvider")
OF_OWN_PROCESS = (
    "maxMessageSize",
    "innerClientAuthenticationCredentials",
    *(key for key in attributes(BrokerConfig) if key[:6] == "metric"),
)
"""The keys that are taken only in the mode `cluster`. In the mode `local`, the proxy runs in a broker, whose file decides them."""
STRING = r'("(?:[^"\\]|\\.)*")'
"""Matches a JSON string, so that text inside one is not taken for a comment or a last comma."""


class ProxyFile:
    """The entries of one `rmq-proxy.json`. Reading a key removes it, so the keys that are left have no effect.

    A `path` of None stands for an empty file. Raises `ConfigError`.
    """

    def __init__(self, path: Path | None) -> None:
        self._name = str(path)
        table = {} if path is None else _read(path)
        self._entries = {_folded(key): (key, value) for key, value in table.items() if value is not None}

    def take(self, key: str) -> str:
        """Remove a key and return its value as text, or "" if the file lacks it. The key is then no longer `unused`."""
        _, value = self._entries.pop(_folded(key), ("", ""))
        return value.strip() if isinstance(value, str) else json.dumps(value)

    @property
    def unused(self) -> list[str]:
        return [key for key, _ in self._entries.values()]

    def settings(self, *, is_local: bool) -> list[Setting]:
        """Take all keys that trmq supports, and return them as a broker's settings. `is_local`: the proxy runs in a broker's process.

        Raises `ConfigError` for `enableACL` and `namesrvDomain`.
        """
        if self.take("enableACL").lower() not in ("", "false"):
            raise ConfigError(
                f"{self._name}: enableACL belongs to ACL 1.0, which trmq does not support, so the proxy would accept every client: set "
                f"{' and '.join(CHECKS)}"
            )
        if self.take("namesrvDomain"):
            raise ConfigError(f"{self._name}: namesrvDomain is not supported: list the name servers in namesrvAddr")
        values = {key: self.take(key) for key in (*OF_PROXY, *CHECKS, *PLUG_INS, *(() if is_local else OF_OWN_PROCESS))}
        cluster = self.take("rocketMQClusterName")
        # Either file can switch a check on. A "false" in this file must not switch off a check that the broker's file asks for.
        if is_local:
            values |= {key: "" for key in CHECKS if values[key].lower() == "false"}
        else:
            values["brokerClusterName"] = cluster
        values |= {key: "" for key in PLUG_INS if values[key].startswith("org.apache.rocketmq.proxy.auth.")}
        if self.take("tlsTestModeEnable").lower() == "false":
            values["tls.server.certPath"] = self.take("tlsCertPath") or str(conf_folder(of_proxy=True) / "tls/rocketmq.crt")
            values["tls.server.keyPath"] = self.take("tlsKeyPath") or str(conf_folder(of_proxy=True) / "tls/rocketmq.key")
            values["tls.server.keyPassword"] = self.take("tlsKeyPassword")
        self.take("useEndpointPortFromRequest")  # routes always name the endpoint that the client has given
        return [Setting(key, value, self._name, in_file=True) for key, value in values.items() if value]


def _folded(key: str) -> str:
    """The key in lower case, without dashes, underscores and spaces. Apache's parser matches names in this form."""
    return re.sub(r"[-_\s]", "", key).lower()


def _read(path: Path) -> dict[str, object]:
    """Parse the file as a JSON object. Like Apache's parser, this allows comments, and a comma after the last entry.

    Raises `ConfigError`.
    """
    # A comment leaves its line breaks behind, so that an error names the right line.
    text = re.sub(STRING + r"|//[^\r\n]*|/\*[\s\S]*?\*/", lambda found: found[1] or "\n" * found[0].count("\n"), read_properties(path))
    try:
        table = json.loads(re.sub(STRING + r"|,(?=\s*[}\]])", lambda found: found[1] or "", text))
    except json.JSONDecodeError as error:
        raise ConfigError(f"{path} line {error.lineno} is not JSON ({error.msg}): correct it") from None
    if not isinstance(table, dict):
        raise ConfigError(f'{path} must have one JSON object, such as {{"grpcServerPort": 8081}}')
    return table

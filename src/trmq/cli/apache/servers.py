"""Stands in for Apache's scripts mqnamesrv, mqbroker and mqproxy: reads their options and files, and runs trmq's servers.

Each imports only its own server. Source: `NamesrvStartup`, `BrokerStartup`, `ProxyStartup`.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import attrs

from trmq.cli.servers.running import report_keys
from trmq.cli.servers.server_options import parse_options
from trmq.config import BrokerConfig, Loaded, NamesrvConfig, properties_text
from trmq.config.load import Running, Setting, file_settings, load_leniently
from trmq.config.properties import read_properties
from trmq.errors import ConfigError

from .environment import PROXY_FILE, conf_folder, environment_settings, ignored_java_options, java_property, user_home
from .logs import apache_logs
from .mounts import default_store, loss_warning
from .options import Options, parse
from .proxy_file import ProxyFile

PRINTING = "p:printConfigItem m:printImportantConfig"
OF_PROXY = "pc:proxyConfigPath= pm:proxyMode= bc:brokerConfigPath="
PROXY_DEFAULTS = {"grpcServerPort": "8081", "remotingListenPort": "8080", "remotingSharesPort": "true"}
OPEN_REMOTING = "TRMQ_REMOTING_LISTEN_PORT"
"""The environment variable with which an operator opens the remoting port of a proxy that checks users."""


def mqnamesrv(words: Sequence[str]) -> int:
    """Run a name server until a signal stops it, and return the exit code."""
    from trmq.cli.servers.namesrv import run_namesrv

    options = parse("mqnamesrv", f"c:configFile= {PRINTING}", words)
    loaded = _load(NamesrvConfig, {}, _file(options.get("configFile")), Options())
    loaded = attrs.evolve(loaded, unneeded=tuple(key for key in loaded.unneeded if key != "namesrvAddr"))
    if _only_prints(options, loaded):
        return 0
    with apache_logs("namesrv"):
        return run_namesrv(parse_options("namesrv", ["--store", str(user_home() / "namesrv")]), loaded)


def mqbroker(words: Sequence[str]) -> int:
    """Run a broker until a signal stops it, and return the exit code. `--enable-proxy` adds a proxy, as `mqproxy -pm local` does."""
    has_proxy = "--enable-proxy" in words
    options = parse("mqbroker", f"c:configFile= :enable-proxy {PRINTING} {OF_PROXY if has_proxy else ''}", words)
    if has_proxy:
        return _proxy(Options({"proxyMode": "local", "brokerConfigPath": options.get("configFile", "")} | options))
    return _broker(options, _load(BrokerConfig, _broker_defaults(), _file(options.get("configFile")), options), "broker")


def mqproxy(words: Sequence[str]) -> int:
    return _proxy(parse("mqproxy", f"{OF_PROXY} {PRINTING}", words))


def _proxy(options: Options) -> int:
    """Run a proxy: alone in the mode `cluster`, or together with a broker in the mode `local`. Returns the exit code."""
    file = ProxyFile(_given_or_usual(options.get("proxyConfigPath") or java_property(PROXY_FILE), "rmq-proxy.json"))
    mode = file.take("proxyMode")
    broker_file = file.take("brokerConfigPath")
    mode = (options.get("proxyMode") or mode or "cluster").lower()
    if mode not in ("local", "cluster"):
        raise ConfigError(f"proxyMode {mode!r} must be local or cluster")
    settings = file.settings(is_local=mode == "local")
    if mode == "local":
        # Here Apache's NAMESRV_ADDR overrides the broker's file.
        name_servers = [setting for setting in environment_settings() if setting.key == "namesrvAddr"]
        settings = _file(_given_or_usual(options.get("brokerConfigPath") or broker_file, "broker.conf")) + name_servers + settings
    loaded = _no_more_open(_load(BrokerConfig, _broker_defaults() | PROXY_DEFAULTS, settings, options), is_local=mode == "local")
    if file.unused:
        loaded = attrs.evolve(loaded, warnings=(*loaded.warnings, f"these settings of the proxy have no effect: {', '.join(file.unused)}"))
    if mode == "local":
        return _broker(options, loaded, "broker", "proxy")
    if _only_prints(options, loaded):
        return 0
    from trmq.cli.servers.proxy import run_proxy

    with apache_logs("proxy"):
        return run_proxy(parse_options("proxy", ["--namesrv", loaded.config.namesrv_addr]), loaded)


def _no_more_open(loaded: Loaded[BrokerConfig], *, is_local: bool) -> Loaded[BrokerConfig]:
    """Change the configuration so that the remoting port is no less protected than that of Apache's proxy.

    At its remoting port, Apache's proxy checks users and ends TLS itself. By default, trmq's leaves both to the brokers. So a proxy that
    checks users keeps that port closed, unless `OPEN_REMOTING` is set. And in the mode `cluster`, a proxy that accepts TLS ends it itself,
    unless the user has set remotingTlsEndsAtProxy.
    """
    config = loaded.config
    warnings = loaded.warnings
    checks_users = config.authentication_enabled or config.authorization_enabled
    if checks_users and config.remoting_listen_port >= 0 and OPEN_REMOTING not in os.environ:
        port = config.remoting_listen_port
        config = attrs.evolve(config, remoting_listen_port=-1)
        remedy = f"let remoting clients connect to the name servers, or set {OPEN_REMOTING}={port} if the brokers check the users"
        warnings = (*warnings, f"port {port} stays closed, because the proxy cannot check users there: {remedy}")
    if config.accepts_tls and not is_local and loaded.origins.get("remotingTlsEndsAtProxy", "default") == "default":
        config = attrs.evolve(config, remoting_tls_ends_at_proxy=True)
    return attrs.evolve(loaded, config=config, warnings=warnings)


def _broker(options: Options, loaded: Loaded[BrokerConfig], *logs: str) -> int:
    """Run one broker, or only print its configuration if the options ask for that. `logs` names Apache's logs that it writes."""
    if loaded.config.machines or loaded.config.broker_groups:
        raise ConfigError("Apache's scripts run only one broker: if the file sets machines or brokerGroups, start it with `trmq serve`")
    if _only_prints(options, loaded):
        return 0
    from trmq.cli.base.group_stores import store_of
    from trmq.cli.servers.broker_settings import fitted
    from trmq.cli.servers.serve import serve

    if os.path.isdir(store := store_of(loaded.config)) and not os.access(store, os.W_OK):
        owner = f"{store.stat().st_uid}:{store.stat().st_gid}"
        raise ConfigError(
            f"this user cannot write to the data directory {store}: run the broker as the directory's owner, in Compose with user: "
            f'"{owner}"'
        )
    if warning := loss_warning(store):
        loaded = attrs.evolve(loaded, warnings=(*loaded.warnings, warning))
    with apache_logs(*logs):
        return serve(parse_options("serve", []), fitted(loaded))


def _broker_defaults() -> dict[str, str]:
    """The defaults in which mqbroker differs from `trmq serve`.

    Without a name server, `serve` would start its own, at the port of mqnamesrv.
    """
    return {"storePathRootDir": str(default_store()), "namesrvAddr": "127.0.0.1:9876"}


def _given_or_usual(given: str, name: str) -> Path | None:
    """The file that the user has given, or else the file `name` in the proxy's `conf` folder, or None.

    A folder that is mounted over `conf` may lack the usual file.
    """
    usual = conf_folder(of_proxy=True) / name
    return Path(given) if given else usual if usual.exists() else None


def _file(path: str | Path | None) -> list[Setting]:
    """The settings of a properties file. Without a path, there are none."""
    return list(file_settings(read_properties(Path(path)), str(path))) if path else []


def _load(kind: type[Running], defaults: dict[str, str], settings: list[Setting], options: Options) -> Loaded[Running]:
    """Load a server's configuration. Unknown keys only cause a warning.

    Each source overrides those before it: `defaults`, Apache's environment, `settings`, trmq's variables, and the option -n. Unlike trmq's
    own commands, the server listens on all addresses by default.
    """
    first = [Setting(key, value, "default") for key, value in ({"bindAddress": "0.0.0.0"} | defaults).items()]
    last = [Setting("namesrvAddr", options["namesrvAddr"], "flag")] if options.get("namesrvAddr") else []
    loaded: Loaded[Running] = load_leniently(kind, first + environment_settings() + settings, os.environ, last)
    if ignored := ignored_java_options():
        return attrs.evolve(loaded, warnings=(*loaded.warnings, f"there is no JVM, so these options have no effect: {' '.join(ignored)}"))
    return loaded


def _only_prints(options: Options, loaded: Loaded[Any]) -> bool:
    """Return whether -p or -m is given, and if so print the configuration. The server then does not start."""
    if asked := "printConfigItem" in options or "printImportantConfig" in options:
        report_keys(loaded)
        print(properties_text(loaded.config), end="")
    return asked

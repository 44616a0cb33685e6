"""`trmq config`: check a file, show the effective configuration, list all keys, and change running brokers."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import attrs

from trmq.broker.service import Broker
from trmq.cli.base.common import pairs_of, text_of
from trmq.cli.base.group_stores import refuse_to_hide_groups, store_of
from trmq.cli.base.options import Format, Settings
from trmq.cli.base.output import Output, show
from trmq.cli.servers.broker_settings import broker_settings, log_elsewhere
from trmq.cli.servers.controller import new_controller
from trmq.cli.servers.own_definitions import own_definitions
from trmq.cli.servers.own_namesrv import own_name_server
from trmq.cli.servers.running import report_keys
from trmq.cli.start.mistakes import with_certificate_checked
from trmq.cli.start.open_ports import refuse_open_broker, refuse_open_controller, refuse_open_name_server, refuse_open_proxy
from trmq.config import BrokerConfig, Loaded, NamesrvConfig, load_namesrv, pairs, read_updates, updated, updates
from trmq.config.load import attributes
from trmq.log.base.config_file import load_json_text
from trmq.real_host import RealDisk, RealHost
from trmq.tls import configured_host

from .config_set import set_config as set_config


def show_config(
    file: Path | None = None, *, namesrv: bool = False, changed: bool = False, set: Settings = None, output: Format = Output.table
) -> int:
    """Show each configuration value with its origin: default, file, environment, option or admin command.

    Parameters
    ----------
    file
        A broker.conf (or, with --namesrv, a namesrv.conf).
    namesrv
        Read the file as a name server's.
    changed
        Show only values that differ from the default.
    set
        KEY=VALUE as `trmq serve --set` accepts it.
    """
    loaded: Loaded[Any] = _name_server(file, set) if namesrv else _broker(file, set)
    report_keys(attrs.evolve(loaded, unneeded=()))
    rows = [{"key": key, "value": value, "origin": loaded.origins[key]} for key, value in pairs(loaded.config)]
    rows += [{"key": key, "value": "", "origin": "known, not needed: no effect"} for key in loaded.unneeded]
    show([row for row in rows if not changed or row["origin"] != "default"], output, empty="everything has its default")
    return 0


def check_config(file: Path, *, namesrv: bool = False, no_users: bool = False, set: Settings = None) -> int:
    """Validate a file as the server does at its start, with the environment and the TLS files. This opens no port and changes no data.

    Example: trmq config check broker.conf

    Parameters
    ----------
    file
        A broker.conf (or, with --namesrv, a namesrv.conf or controller.conf).
    namesrv
        Read the file as a name server's or a controller's.
    no_users
        The server is started with --no-users, or by one of Apache's scripts.
    set
        KEY=VALUE as `trmq serve --set` accepts it.
    """
    loaded: Loaded[Any] = _name_server(file, set) if namesrv else _broker(file, set)
    if isinstance(config := loaded.config, BrokerConfig) and config.is_client_file:
        refuse_open_proxy(loaded, no_users=no_users)
        configured_host(RealHost("."), config)
    elif isinstance(config, BrokerConfig):
        # These calls only check. Each raises what it would raise at the broker's start.
        refuse_open_broker(loaded, no_users=no_users)
        own_name_server(loaded, None)
        log_elsewhere(config)
        if config.broker_groups:
            refuse_to_hide_groups(config, config.broker_groups)
        own_definitions(config)
        broker = Broker(RealHost(store_of(config)), config)
        broker.check_keys()
        loaded = with_certificate_checked(loaded)
        loaded = attrs.evolve(loaded, warnings=(*loaded.warnings, *filter(None, [broker.config.election_warning])))
    else:
        refuse_open_name_server(loaded, no_users=no_users)
        if loaded.origins["controllerDLegerPeers"] != "default":
            refuse_open_controller(loaded, no_users=no_users)
        new_controller(config, Path())
    report_keys(loaded)
    print(f"{file} is valid")
    return 0


def _name_server(file: Path | None, settings: Settings) -> Loaded[NamesrvConfig]:
    return load_namesrv(*text_of(file, "namesrv.conf"), environment=os.environ, flags=pairs_of(settings))


def _broker(file: Path | None, settings: Settings) -> Loaded[BrokerConfig]:
    """Load a broker's configuration, with the changes of admin commands that its store has saved."""
    loaded = broker_settings(file, pairs_of(settings))
    return updated(loaded, read_updates(load_json_text(RealDisk(store_of(loaded.config)), updates.PATH)))[0]


def keys_config(*, namesrv: bool = False, output: Format = Output.table) -> int:
    """List the supported settings, with their defaults and meanings."""
    kind: type[BrokerConfig] | type[NamesrvConfig] = NamesrvConfig if namesrv else BrokerConfig
    defaults = dict(pairs(kind()))
    show([{"key": key, "default": defaults[key], "meaning": a.metadata["doc"]} for key, a in attributes(kind).items()], output)
    return 0

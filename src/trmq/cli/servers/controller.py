"""`trmq controller`: runs a controller. A name server can run one too."""

from __future__ import annotations

import os
from argparse import Namespace
from pathlib import Path

import trio

from trmq.cli.base.common import folder_of, text_of
from trmq.cli.start.open_ports import refuse_open_controller
from trmq.config import ControllerConfig, load_controller
from trmq.controller.service import Controller
from trmq.host import address_text
from trmq.real_host import RealHost, raise_file_limit

from .garbage import settle_memory
from .monitoring import Monitoring
from .running import report_keys, run_until_signal


def controller(options: Namespace) -> int:
    loaded = load_controller(*text_of(options.config, "controller.conf"), environment=os.environ, flags=options.flags)
    refuse_open_controller(loaded, no_users=options.no_users)
    server = new_controller(loaded.config, Path("~/.trmq/controller"))

    async def run(stop: trio.Event) -> None:
        report_keys(loaded)
        raise_file_limit()
        async with trio.open_nursery() as nursery:
            if (monitoring := Monitoring(server.config)).wanted:
                from trmq.metrics.controller import ControllerSource

                ip, port = server.group.addresses[server.group.me]
                await monitoring.start(nursery, (server.config.controller_bind_address or ip, port), ControllerSource(server))
            say_controller(await nursery.start(server.run))
            monitoring.started()
            settle_memory()
            await stop.wait()
            await server.node.resign()
            nursery.cancel_scope.cancel()

    return run_until_signal(run, options)


def new_controller(config: ControllerConfig, default_folder: Path) -> Controller:
    return Controller(RealHost(folder_of(Path(config.controller_store_path or default_folder))), config)


def say_controller(address: tuple[str, int]) -> None:
    print(f"The Controller Server boot success. serializeType=JSON, address {address_text(*address)}", flush=True)

"""`trmq namesrv`: runs a name server. It imports no broker code, so it starts faster and uses less memory."""

from __future__ import annotations

import os
from argparse import Namespace
from pathlib import Path

import trio

from trmq.cli.base.common import folder_of, text_of
from trmq.cli.start.open_ports import refuse_open_name_server
from trmq.config import Loaded, NamesrvConfig, load_namesrv
from trmq.real_host import RealHost, raise_file_limit
from trmq.remoting import server_budget
from trmq.route import NameServer

from .garbage import settle_memory
from .monitoring import Monitoring
from .running import report_keys, run_until_signal, say_namesrv


def namesrv(options: Namespace) -> int:
    loaded = load_namesrv(*text_of(options.config, "namesrv.conf"), environment=os.environ, flags=options.flags)
    refuse_open_name_server(loaded, no_users=options.no_users)
    return run_namesrv(options, loaded)


def run_namesrv(options: Namespace, loaded: Loaded[NamesrvConfig]) -> int:
    store = options.store or Path("~/.trmq/namesrv")

    async def run(stop: trio.Event) -> None:
        report_keys(loaded)
        raise_file_limit()
        host = RealHost(folder_of(store))
        config = loaded.config
        server = NameServer(host, config, origins=loaded.origins)
        controller = None
        monitoring = Monitoring(config)
        async with trio.open_nursery() as nursery:
            if config.enable_controller_in_namesrv:
                from .controller import new_controller, say_controller  # 1 MB

                controller = new_controller(config, store)
                budget = server_budget(host, connections_max=config.connections_max, bytes_max=config.buffer_bytes_max)
                server.budget = controller.budget = budget
            if monitoring.wanted:
                from trmq.metrics.controller import ControllerSource
                from trmq.metrics.namesrv import NameServerSource

                more = [] if controller is None else [ControllerSource(controller)]
                await monitoring.start(nursery, (config.bind_address, config.listen_port), NameServerSource(server, host.name), *more)
            if controller is not None:
                say_controller(await nursery.start(controller.run))
            say_namesrv(await nursery.start(server.run))
            monitoring.started()
            settle_memory()
            await stop.wait()
            if controller is not None:
                await controller.node.resign()
            nursery.cancel_scope.cancel()

    return run_until_signal(run, options)

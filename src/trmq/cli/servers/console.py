"""`trmq console`: serves the web console for any cluster. It takes its user and TLS from a file or the environment, as the tools do."""

from __future__ import annotations

from argparse import Namespace
from functools import partial

import trio

from trmq.cli.base.session import addresses, client_machine, client_user, config_file
from trmq.cli.start.open_ports import is_beyond_loopback, open_console_error
from trmq.console import check_installed
from trmq.console.port import LOOPBACK, listen
from trmq.console.switches import Switches
from trmq.host import address_text
from trmq.remoting import parse_address
from trmq.tls import expect_name

from .running import run_until_signal


def console(options: Namespace) -> int:
    check_installed()
    from trmq.console.server import serve_console

    switches = Switches(options.read_only, options.allow_changes, options.allow_deletions)
    with config_file(options.config, has_name_servers=bool(options.namesrv)) as config:
        host = client_machine()
        namesrv = addresses(options.namesrv)
        credentials = client_user()
    require_login = options.require_login or (config is not None and config.console_login_required)
    bind = options.bind or LOOPBACK
    if not (require_login or options.no_users) and is_beyond_loopback(bind):
        if credentials is None:
            raise open_console_error(bind)
        require_login = True
    if options.namesrv_certificate_name:
        expect_name(host, parse_address(namesrv), options.namesrv_certificate_name)
    names = (options.allow_host or "").replace(",", " ").split()

    async def run(stop: trio.Event) -> None:
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(port))
        async with trio.open_nursery() as nursery:
            await nursery.start(partial(serve_console, require_login=require_login), listener, host, namesrv, credentials, names, switches)
            print(f"The console boot success. address http://{address_text(*port.getsockname()[:2])}", flush=True)
            await stop.wait()
            nursery.cancel_scope.cancel()

    with listen(bind, options.console_port) as port:
        return run_until_signal(run, options)

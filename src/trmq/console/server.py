"""Runs the watcher and the HTTP server."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from pathlib import Path

import trio
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

from trmq.client import connect
from trmq.credentials import Credentials
from trmq.host import Host

from .api import Api
from .connections import serve_http
from .guard import Guard
from .switches import Switches
from .watcher import Watcher

STATIC = Path(__file__).with_name("static")
MEDIA_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}


async def serve_console(
    listener: trio.SocketListener,
    host: Host,
    namesrv: str,
    credentials: Credentials | None,
    host_names: Collection[str],
    switches: Switches,
    *,
    require_login: bool,
    task_status: trio.TaskStatus[None],
) -> None:
    """Serve the console at the listener until it is cancelled. Only the watcher gets the `credentials`."""
    async with connect(namesrv, host=host, credentials=credentials) as mq, trio.open_nursery() as nursery:
        watcher = Watcher(mq, host.wall_ms, host.random.uniform)
        nursery.start_soon(watcher.run)
        api = Api(watcher, partial(connect, namesrv, host=host), switches, require_login=require_login)
        nursery.start_soon(api.warn_if_nobody_can_log_in)
        task_status.started()
        await serve_http(Guard(application(api), host_names), listener)


def application(api: Api) -> Starlette:
    """All routes of the console. The static files hold no data, so they need no login."""
    return Starlette(routes=[*api.routes(), *_files()])


def _files() -> list[Route]:
    """Return a route for each static file. The files are read once, so no request names a path on the disk."""
    files = {file.relative_to(STATIC).as_posix(): file.read_bytes() for file in STATIC.rglob("*") if file.suffix in MEDIA_TYPES}
    # Otherwise a browser finds the scripts level by level, each after a round trip.
    preloads = "".join(f'<link rel="modulepreload" href="{name}">' for name in sorted(files) if name.endswith(".js"))
    index = files.pop("index.html").replace(b"</head>", f"{preloads}</head>".encode())
    answers = {name: Response(data, media_type=MEDIA_TYPES[Path(name).suffix]) for name, data in files.items()}
    return [
        Route(f"/{name}", answer, methods=["GET"]) for name, answer in (answers | {"": Response(index, media_type="text/html")}).items()
    ]

"""Runs one command against a cluster: opens the client, and handles `-n`, `-c` and Ctrl-C."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import TypeVar

import trio

from trmq.client import Client, connect
from trmq.client.internals import Internals
from trmq.common.plain_text import escape_controls
from trmq.config import BrokerConfig, load_tls
from trmq.config.client_file import file_in_variable, load_client
from trmq.credentials import Credentials
from trmq.errors import ConnectionLost, RemoteRefused, RouteNotFound, TrmqError
from trmq.host import Host
from trmq.real_host import RealHost, environment_credentials
from trmq.runtime.nursery import first_cause
from trmq.tls import configured_host
from trmq.wire.codes import is_denied
from trmq.wire.signature import NOT_AUTHENTICATED, is_unauthenticated

from .exit_codes import EXIT_INTERRUPTED
from .progress import while_working

DEFAULT_NAMESRV = "127.0.0.1:9876"
FORGOTTEN_FILE = "if the cluster was created by `trmq cluster init`, add -c with its operator/trmq.conf or applications/trmq.conf"
R = TypeVar("R")
_FILE: ContextVar[BrokerConfig | None] = ContextVar("trmq.config_file", default=None)
"""The keys of the file that `config_file` has loaded for the running command, or None."""


@contextmanager
def config_file(option: str | Path | None, *, has_name_servers: bool = False) -> Iterator[BrokerConfig | None]:
    """Load the file of `-c` or TRMQ_CONFIG. In the block, it gives the defaults of name servers, user and TLS.

    `option` is the value of `-c`. `has_name_servers` says that `-n` is given, and TRMQ_CONFIG is then ignored.

    Yields the file's keys, or None without a file. Raises `ConfigError`.
    """
    path = option or (None if has_name_servers else file_in_variable(os.environ))
    loaded = None if path is None else load_client(path, os.environ)
    for warning in () if loaded is None else loaded.warnings:
        print(f"trmq: {warning}", file=sys.stderr)
    before = _FILE.set(None if loaded is None else loaded.config)
    try:
        yield _FILE.get()
    finally:
        _FILE.reset(before)


def client_user() -> Credentials | None:
    """The user that signs the command's requests: that of the environment, or else that of the file, or None."""
    file = _FILE.get()
    return environment_credentials() or (None if file is None else file.client_user)


def addresses(namesrv: str | None) -> str:
    """The name servers to use: those of `-n`, or else those of the file. Without both, NAMESRV_ADDR or the default applies."""
    if (file := _FILE.get()) is not None:
        return namesrv or file.namesrv_addr
    return namesrv or os.environ.get("NAMESRV_ADDR") or DEFAULT_NAMESRV


def client_machine() -> Host:
    """The host for a command's client: this machine, with TLS if the file or the variables `TRMQ_TLS_*` ask for it.

    Raises `ConfigError`.
    """
    return configured_host(RealHost(os.path.expanduser("~/.trmq/client")), _FILE.get() or load_tls(os.environ))


@contextmanager
def unless_denied(what: str) -> Iterator[None]:
    """Run an optional part of a command that needs a further right. If the user lacks it, print a note about `what`, and go on.

    A failed authentication is still raised.
    """
    try:
        yield
    except RemoteRefused as error:
        if not is_denied(error.code, error.remark) or is_unauthenticated(error.code, error.remark):
            raise
        print(escape_controls(f"cannot find out {what}: {error.remark}"), file=sys.stderr)


def of_all_groups(
    work: Callable[[Client], Awaitable[R]], topic: str | None = None, cluster: str | None = None
) -> Callable[[Client], Awaitable[R]]:
    """Wrap the `work` of a command that only reads, so that a partial result does not pass for a whole one.

    The command shows what the running broker groups know. If a broker group of the `topic` or the `cluster` is down, it then raises
    `ConnectionLost` with that group's name.
    """

    async def checked(mq: Client) -> R:
        async with mq.admin.name_servers.one_roster():
            try:
                result = await work(mq)
            except RouteNotFound:  # the topic may be in a group that is down
                await Internals(mq.admin).broker_groups.check_complete(topic, cluster)
                raise
            await Internals(mq.admin).broker_groups.check_complete(topic, cluster)
            return result

    return checked


@asynccontextmanager
async def stop_signals(on_signal: Callable[[list[int]], None]) -> AsyncIterator[list[int]]:
    """Catch SIGINT and SIGTERM during the block, and yield the list of those received. `on_signal` gets that list after each one."""
    received: list[int] = []

    async def watch(signals: AsyncIterator[int]) -> None:
        async for number in signals:
            received.append(number)
            on_signal(received)

    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch, signals)
            yield received
            nursery.cancel_scope.cancel()


def with_client(work: Callable[[Client], Awaitable[int | None]], namesrv: str | None) -> int:
    """Connect a client, run `work(client)`, and return its result as the exit code (None is 0).

    Ctrl-C or SIGTERM cancels the work, and the client closes cleanly. The exit code is then `EXIT_INTERRUPTED`. Long work shows its
    progress on a terminal.
    """

    host = client_machine()
    credentials = client_user()

    async def main() -> int:
        code: int | None = None
        scope = trio.CancelScope()
        async with stop_signals(lambda _: scope.cancel()) as received, while_working():
            with scope:
                async with connect(addresses(namesrv), host=host, credentials=credentials) as client:
                    Internals(client.admin).fail_without_name_server()
                    code = await work(client)
        return EXIT_INTERRUPTED if received else code or 0

    try:
        return trio.run(main)
    except (TrmqError, BaseExceptionGroup) as raised:
        error = first_cause(raised) if isinstance(raised, BaseExceptionGroup) else raised
        if _may_lack_file(error, namesrv, credentials):
            error.args = (f"{error}; {FORGOTTEN_FILE}",)
        raise


def _may_lack_file(error: BaseException, namesrv: str | None, credentials: Credentials | None) -> bool:
    """Whether a command without a file has failed for what a file would give: the name servers, TLS, or a user."""
    if _FILE.get() is not None or not isinstance(error, TrmqError):
        return False
    if credentials is None and NOT_AUTHENTICATED in str(error):
        return True
    is_unreached = isinstance(error, ConnectionLost) or isinstance(error.__cause__, ConnectionLost)
    return is_unreached and ("TLS" in str(error) or not (namesrv or os.environ.get("NAMESRV_ADDR")))

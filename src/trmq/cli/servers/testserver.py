"""`trmq testserver`: the broker of `trmq.testing`, for a test suite in any language.

It prints one line, the name server's address, and then closes its standard output. So a caller may read a line, or read to the end.
With `--grpc-port`, a second line has the endpoint for gRPC clients.
"""

from __future__ import annotations

import os
import sys
from argparse import Namespace
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from trmq.cli.base.exit_codes import EXIT_FAILED, fail
from trmq.errors import ConfigError

if TYPE_CHECKING:
    import trio

LOOK_S = 0.2
"""How often `end_of_process` polls, where it cannot wait for the process."""


def testserver(options: Namespace) -> int:
    # Read the parent's id before the slow imports. If the parent dies during them, this process gets another parent.
    parent = os.getppid() if options.parent is None else options.parent
    if options.parent is not None and (parent < 1 or not _exists(parent)):
        raise ConfigError(f"--parent {parent}: give the id of a running process")
    from trmq.runtime.nursery import first_cause
    from trmq.testing import BrokerCrashed

    from .running import run_until_signal

    options.log_level = options.log_level or "warning"
    try:
        return run_until_signal(partial(_serve, parent, options), options)
    except BaseExceptionGroup as group:
        if isinstance(crash := first_cause(group), BrokerCrashed):
            return fail(str(crash), EXIT_FAILED)
        raise


def topics_of(text: str, usual_queues: int) -> dict[str, int]:
    """Parse `orders,audit:1`. Raises `ConfigError`."""
    found = {}
    for entry in filter(None, text.split(",")):
        topic, colon, queues = entry.strip().partition(":")
        if colon and not queues.isdecimal():
            raise ConfigError(f"--topics {entry}: NAME or NAME:QUEUES is expected")
        found[topic] = int(queues) if colon else usual_queues
    return found


async def _serve(parent: int, options: Namespace, stop: trio.Event) -> None:
    """Start the broker and print its addresses. Returns when `stop` is set, the broker crashes, or the process `parent` ends."""
    from trmq.real_host import raise_file_limit
    from trmq.runtime.nursery import unless
    from trmq.testing.api import single
    from trmq.testing.loopback import on_loopback
    from trmq.testing.nodes import QUEUES

    raise_file_limit()
    async with on_loopback(single(options.flags), topics_of(options.topics or "", QUEUES)) as cluster:
        print(cluster.namesrv, *([await cluster.grpc()] if "grpcServerPort" in options.flags else []), sep="\n", flush=True)
        # Close the caller's pipe, so that a read to the end returns. Later output goes to the null device.
        with open(os.devnull, "wb") as nowhere:  # noqa: ASYNC230
            os.dup2(nowhere.fileno(), sys.stdout.fileno())
        await unless(stop, partial(unless, cluster.crashed, end_of_process, parent))


async def end_of_process(process_id: int) -> None:
    """Wait until a process ends. Without Linux's descriptors for processes, this polls. Id 0 is a parent outside the container."""
    import trio

    if not process_id:
        await trio.sleep_forever()
    if sys.platform == "win32":  # there, an orphan keeps its parent's id
        import _winapi

        with suppress(OSError):  # it has ended
            await trio.lowlevel.WaitForSingleObject(_winapi.OpenProcess(_winapi.SYNCHRONIZE, False, process_id))
    elif (fd := _descriptor_of(process_id)) is None:
        # A dead parent may exist for a while as a zombie. But this process gets another parent at once, so that is the better test.
        is_parent = os.getppid() == process_id
        while os.getppid() == process_id if is_parent else _exists(process_id):  # noqa: ASYNC110
            await trio.sleep(LOOK_S)
    else:
        try:
            await trio.lowlevel.wait_readable(fd)
        finally:
            os.close(fd)


def _descriptor_of(process_id: int) -> int | None:
    """A Linux descriptor (pidfd) that becomes readable when the process ends, or None if there is none."""
    if sys.platform == "linux":
        with suppress(AttributeError, OSError):  # an old kernel, a Python that was built for one, or a sandbox
            return os.pidfd_open(process_id)
    return None


def _exists(process_id: int) -> bool:
    """Whether a process with this id is running, for any user. A zombie counts as ended where /proc shows it."""
    if sys.platform == "win32":  # there, `os.kill` with 0 sends Ctrl-C
        import _winapi

        try:
            handle = _winapi.OpenProcess(_winapi.SYNCHRONIZE, False, process_id)
        except (OSError, OverflowError) as error:
            return isinstance(error, PermissionError)  # it belongs to another user
        try:
            return _winapi.WaitForSingleObject(handle, 0) == _winapi.WAIT_TIMEOUT
        finally:
            _winapi.CloseHandle(handle)
    try:
        os.kill(process_id, 0)
    except (ProcessLookupError, OverflowError):
        return False
    except PermissionError:  # it belongs to another user
        pass
    try:
        with open(f"/proc/{process_id}/stat", "rb") as file:
            return file.read().rpartition(b")")[2].split()[:1] != [b"Z"]  # a zombie has ended
    except OSError:
        return True

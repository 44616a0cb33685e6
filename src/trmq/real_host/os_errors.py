"""Translates failed system calls into trmq's errors. Each message names the file or port, and the remedy."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn

from trmq.errors import ConfigError, DiskFailed, DiskFull, TooManyFiles

from .limits import raise_file_limit

FULL = frozenset({errno.ENOSPC, errno.EDQUOT})
REFUSED = frozenset({errno.EACCES, errno.EPERM, errno.EROFS})


@contextmanager
def translated_errors(what: str, root: str) -> Iterator[None]:
    """Pass an `OSError` of the block to `raise_translated`."""
    try:
        yield
    except OSError as error:
        raise_translated(error, what, root)


def raise_translated(error: OSError, what: str, root: str) -> NoReturn:
    """Raise the trmq error for a failed system call. Other errors, such as a missing file, remain an `OSError`.

    `what` is the action for the message, such as "make the folder x". `root` is the store's folder.
    """
    code = error.errno
    if code in FULL:
        raise DiskFull(f"no space left to {what}: free some space, or move the data directory") from error
    if code == errno.EIO:
        raise DiskFailed(f"the disk refused to {what}: {error.strerror}") from error
    if code in REFUSED:
        remedy = f"give this user the permission to write in {root}, or set storePathRootDir to another directory"
        raise ConfigError(f"cannot {what}: {error.strerror}; {remedy}") from error
    if code in (errno.ENOTDIR, errno.EISDIR):
        stands = "a file stands where a directory must be" if code == errno.ENOTDIR else "a directory stands where a file must be"
        raise ConfigError(f"cannot {what}: {stands}; move it away, or set storePathRootDir to another directory") from error
    if code in (errno.EMFILE, errno.ENFILE):
        raise TooManyFiles(f"cannot {what}: too many open files; raise the limit (ulimit -n), which is now {raise_file_limit()}") from error
    raise error


def listen_error_message(ip: str, port: int, key: str, error: OSError) -> str:
    """Explain why a port could not be opened. `key` is the configuration key that has set the port."""
    code = error.errno
    if code == errno.EADDRINUSE:
        return f"port {port} is in use on {ip or 'this machine'}: stop the other process or set {key} to a free port"
    if code in REFUSED:
        return f"port {port} may not be opened by this user: set {key} to a port above 1023"
    # The address comes from this member's entry in a list such as dLegerPeers, not from bindAddress.
    if code == errno.EADDRNOTAVAIL and key.endswith("Peers"):
        return f"{ip} is not an address of this machine: check {key.removesuffix('Peers')}SelfId, and the entry of that id in {key}"
    if code == errno.EADDRNOTAVAIL:
        return f"bindAddress {ip} is not an address of this machine: give one of its own, or 0.0.0.0 for all"
    return f"cannot listen on {ip}:{port}: {error}; change bindAddress or {key}"

"""The real machine: files, sockets, clocks, random numbers and threads. Brokers and clients reach the system only through this package.

A feature that a platform lacks (directory sync and POSIX locks on Windows) is left out there.
"""

from .channels import give_copying_priority
from .cores import usable_cores, use_batch_scheduling
from .disk import RealDisk
from .environment import environment_credentials, environment_name_servers
from .file import RealFile
from .limits import raise_file_limit
from .locks import claim_folder
from .machine import RealHost, SteadyClock
from .poller import allow_priority
from .stream import RealStream
from .threads import NO_THREAD

__all__ = [
    "NO_THREAD",
    "RealDisk",
    "RealFile",
    "RealHost",
    "RealStream",
    "SteadyClock",
    "allow_priority",
    "claim_folder",
    "environment_credentials",
    "environment_name_servers",
    "give_copying_priority",
    "raise_file_limit",
    "usable_cores",
    "use_batch_scheduling",
]

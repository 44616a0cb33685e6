"""Former names of the classes of `trmq_lab.testbed`."""

from trmq_lab.elections.faults import Faults as PairFaults
from trmq_lab.elections.servers import Servers as ManualServers

__all__ = ["ManualServers", "PairFaults"]

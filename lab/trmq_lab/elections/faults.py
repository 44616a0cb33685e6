"""Former path of `trmq_lab.testbed.faults`."""

from typing import Any

from trmq_lab.testbed import faults
from trmq_lab.testbed.plan import REBOOT_S

__all__ = ["REBOOT_S", "Faults"]


class Faults(faults.Faults):
    _strike = faults.Faults.strike

    def __init__(self, servers: Any, clients: Any) -> None:
        super().__init__(servers.bed, clients)

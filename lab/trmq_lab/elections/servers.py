"""Former path of `trmq_lab.testbed.servers`."""

from typing import Any

from trmq_lab.testbed import servers
from trmq_lab.testbed.cluster import Testbed
from trmq_lab.testbed.nodes import Stop, until
from trmq_lab.testbed.servers import GROUP, log_spans

__all__ = ["GROUP", "Servers", "Stop", "log_spans", "until"]


class Servers(servers.Servers):
    def __new__(cls, *arguments: Any, **config: Any) -> Any:
        return Testbed(*arguments, **config).first

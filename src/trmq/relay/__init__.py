"""The proxy for remoting clients: a name server whose routes name the proxy, and a stable port for each broker.

`ports`, `directory` and `routes` decide. `watch` and `numbering` ask the name servers. `name_port` and `broker_ports` serve the clients.
"""

from .service import Relay

__all__ = ["Relay"]

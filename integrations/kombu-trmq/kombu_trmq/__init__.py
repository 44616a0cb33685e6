"""A transport for kombu and Celery on Apache RocketMQ and trmq. README.md shows how to use it.

kombu has no entry point for transports. So importing this package registers the URL scheme `trmq://`.
"""

from kombu.transport import TRANSPORT_ALIASES

from .names import topic_of
from .transport import Transport

TRANSPORT_ALIASES.setdefault("trmq", "kombu_trmq:Transport")

__all__ = ["Transport", "topic_of"]

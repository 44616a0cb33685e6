"""The client: producers, consumers, readers and admin over one shared set of connections. `connect` opens it."""

from .client import Client, connect, parse_name_servers
from .consumer import Consumer
from .dead_letters import DeadLetter, DeadLetters
from .delivery import Delivery
from .filters import Sql
from .health_check import Health
from .lite_consumer import LiteConsumer
from .messages import Message, Received, SendResult, SendStatus
from .options import FromWhere
from .outbox import PendingSend
from .producer import Producer
from .reader import Reader
from .simple_consumer import SimpleConsumer
from .topic import Topic
from .transaction import Transaction

__all__ = [
    "Client",
    "Consumer",
    "DeadLetter",
    "DeadLetters",
    "Delivery",
    "FromWhere",
    "Health",
    "LiteConsumer",
    "Message",
    "PendingSend",
    "Producer",
    "Reader",
    "Received",
    "SendResult",
    "SendStatus",
    "SimpleConsumer",
    "Sql",
    "Topic",
    "Transaction",
    "connect",
    "parse_name_servers",
]

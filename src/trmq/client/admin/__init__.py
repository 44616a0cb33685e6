"""`client.admin`, and dead letters."""

from .access import Access, Permission, User
from .admin import Admin
from .dead_letters import DeadLetter, DeadLetters, Outcome, Resent
from .elections import Elections
from .results import BrokerInfo, QueueProgress, QueueStats
from .sites import Sites

__all__ = [
    "Access",
    "Admin",
    "BrokerInfo",
    "DeadLetter",
    "DeadLetters",
    "Elections",
    "Outcome",
    "Permission",
    "QueueProgress",
    "QueueStats",
    "Resent",
    "Sites",
    "User",
]

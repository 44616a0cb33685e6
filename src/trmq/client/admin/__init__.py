"""`client.admin`, and dead letters."""

from .access import Access, Permission, User
from .admin import Admin
from .admin_cluster import BrokerInfo
from .admin_groups import QueueProgress
from .admin_topics import QueueStats
from .dead_letters import DeadLetter, DeadLetters, Outcome, Resent
from .elections import Elections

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
    "User",
]

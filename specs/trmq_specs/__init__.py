"""The specification of high availability, as executable clauses. It imports nothing from trmq, so it can check any RocketMQ.

`trmq spec list` and `trmq spec show` print it. `docs/reference/spec/` is generated from it.
"""

from types import ModuleType

from . import (
    ack,
    arrival,
    bad_input,
    checker,
    controller,
    damage,
    delivery,
    duplicates,
    elections,
    ha_transfer,
    healing,
    healthy_day,
    loss,
    once,
    order,
    proxy,
    raft,
    rebalance,
    retry,
    route,
    selection,
    sites,
    slave_read,
)
from .clause import ELECTED, REGISTRY
from .features import (
    access,
    applications,
    delay,
    filters,
    lite,
    moving,
    owed,
    pop,
    rates,
    special_topics,
    timer,
    topic_retention,
    transactions,
)
from .store import dispatch, flush, key_index, log_format, recovery, retention

STORE_PAGES = (log_format, flush, recovery, dispatch, key_index, retention)
"""The pages about one broker's store."""
CLUSTER_PAGES = (
    ack,
    ha_transfer,
    slave_read,
    route,
    selection,
    loss,
    checker,
    rebalance,
    delivery,
    arrival,
    order,
    retry,
    delay,
    duplicates,
    once,
    bad_input,
)
"""The pages about brokers, name servers and clients together."""
FEATURE_PAGES: tuple[ModuleType, ...] = (
    access,
    transactions,
    pop,
    filters,
    timer,
    special_topics,
    lite,
    owed,
    topic_retention,
    moving,
    rates,
    applications,
)
"""Each of these pages has its own events and its own story."""
PAGES = (*STORE_PAGES, *CLUSTER_PAGES, elections, healing, damage, sites, proxy, healthy_day, raft, controller, *FEATURE_PAGES)
"""All pages, in the order of the manual."""
# The ids of the clauses, in sets by subject. A test names a whole set with `@checks(*STORE)`.
STORE = tuple(id for id, clause in REGISTRY.items() if clause.check.__module__ in {page.__name__ for page in STORE_PAGES})
ELECTIONS = tuple(
    id for id, clause in REGISTRY.items() if clause.page == "elections" or (clause.page == "order" and clause.modes == ELECTED)
)
"""These clauses have their own events and their own search."""
HEALING = tuple(id for id, clause in REGISTRY.items() if clause.check.__module__ == healing.__name__)
DAMAGE = tuple(id for id, clause in REGISTRY.items() if clause.check.__module__ == damage.__name__)
SITES = tuple(id for id, clause in REGISTRY.items() if clause.check.__module__ == sites.__name__)
PROXY = tuple(id for id, clause in REGISTRY.items() if clause.check.__module__ == proxy.__name__)
HEALTHY_DAY = tuple(id for id, clause in REGISTRY.items() if clause.check.__module__ == healthy_day.__name__)
RAFT = tuple(id for id, clause in REGISTRY.items() if clause.check.__module__ == raft.__name__)
CONTROLLER = tuple(id for id, clause in REGISTRY.items() if clause.check.__module__ == controller.__name__)
FEATURES = tuple(id for id, clause in REGISTRY.items() if clause.check.__module__ in {page.__name__ for page in FEATURE_PAGES})
_OF_SUBJECTS = STORE + ELECTIONS + HEALING + DAMAGE + SITES + PROXY + HEALTHY_DAY + RAFT + CONTROLLER + FEATURES
CLUSTER = tuple(id for id in REGISTRY if id not in _OF_SUBJECTS)
"""The clauses that are in none of the sets above."""

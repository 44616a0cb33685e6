"""How full the broker's limits are, the rate limits and pauses that are set, and how often these have applied."""

from __future__ import annotations

from trmq.broker.services.access.users import UserTable
from trmq.broker.services.clients.throttles import Throttles
from trmq.broker.services.write.send_limits import SendLimits
from trmq.broker.tables.topics import TopicTable
from trmq.common.usage import Usage
from trmq.metrics.family import LIMIT_USED, Family, Points
from trmq.wire.limits import SEND_RATE, number_of

GROUP_RATE = Family("gauge", "trmq_consumer_group_rate_limit", "Messages a second that the group may get here", "consumer_group")
PAUSED = Family("gauge", "trmq_consumer_group_paused", "1 while the group is paused", "consumer_group")
HELD = Family("counter", "trmq_consumer_group_held_back_total", "Pulls and pops that a limit or a pause has delayed", "consumer_group")
SEND_RATES = Family(
    "gauge", "trmq_send_rate_limit", "Messages a second that a topic accepts or a user may send at this broker", "kind name"
)
REFUSED = Family("counter", "trmq_sends_refused_by_limit_total", "Sends that this limit has refused", "kind name")


def usage_points(usages: list[Usage]) -> Points:
    yield from ((LIMIT_USED, (usage.name,), usage.share) for usage in usages)


def limit_points(send_limits: SendLimits, throttles: Throttles, topics: TopicTable, users: UserTable) -> Points:
    for group in list(throttles.table):
        if (throttle := throttles.get(group)) is not None:
            yield (GROUP_RATE, (group,), throttle.limit.rate) if throttle.limit.rate else None
            yield (PAUSED, (group,), 1) if throttle.is_paused else None
            yield HELD, (group,), throttle.waits
    for config in list(topics.table.values()):
        yield from _of_sends(send_limits, "topic", config.topic_name, number_of(config.attributes, SEND_RATE))
    for user, rate in users.send_rates.copy().items():
        yield from _of_sends(send_limits, "user", user, rate)


def _of_sends(send_limits: SendLimits, kind: str, name: str, rate: int) -> Points:
    if rate:
        yield SEND_RATES, (kind, name), rate
        yield REFUSED, (kind, name), send_limits.refused(kind, name)
    else:
        yield None

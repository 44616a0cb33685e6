"""To whom a name server with clusterAuthenticationEnabled serves each request.

Some clients do not sign their lookups. So whatever a client needs to find its brokers is public: the route of a topic that it names, and
the addresses of brokers. Any user of the brokers may list the topics that it has rights on, and report a master that it does not reach.
All other requests need the brokers' user or the operator.

Upholds P-ACC-6.
"""

from __future__ import annotations

from trmq.wire.bodies.route import WITH_PROXIES
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command
from trmq.wire.roster import DRAINED, PROXY_GROUPS, RETIRED, ROSTER, UNREACHED
from trmq.wire.signature import SIGNATURE

ADVICE = (
    "a name server serves this request only to the operator (initAuthenticationUser) and to servers (innerClientAuthenticationCredentials)"
)
LOOKUPS = frozenset(
    {
        RequestCode.GET_ROUTEINFO_BY_TOPIC,
        RequestCode.GET_BROKER_CLUSTER_INFO,
        RequestCode.GET_BROKER_MEMBER_GROUP,
        RequestCode.GET_SYSTEM_TOPIC_LIST_FROM_NS,
    }
)
LISTS = frozenset(
    {
        RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER,
        RequestCode.GET_TOPICS_BY_CLUSTER,
        RequestCode.GET_UNIT_TOPIC_LIST,
        RequestCode.GET_HAS_UNIT_SUB_TOPIC_LIST,
        RequestCode.GET_HAS_UNIT_SUB_UNUNIT_TOPIC_LIST,
    }
)
KV_READS = frozenset({RequestCode.GET_KV_CONFIG, RequestCode.GET_KVLIST_BY_NAMESPACE})
KV_CHANGES = frozenset({RequestCode.PUT_KV_CONFIG, RequestCode.DELETE_KV_CONFIG})
PUBLIC_NAMESPACES = frozenset({ROSTER, DRAINED, RETIRED, PROXY_GROUPS, UNREACHED})
"""trmq's clients and proxies read these beside the routes. Other values of the key-value configuration may be secrets."""


def is_public(command: Command) -> bool:
    """Whether the request changes nothing, and shows no configuration."""
    if command.code in KV_READS:
        return command.ext.get("namespace") in PUBLIC_NAMESPACES
    if command.code == RequestCode.GET_BROKER_CLUSTER_INFO and WITH_PROXIES in command.ext:
        # With this poll a proxy registers itself, and other proxies then name it in their routes. So its signature must be checked. An
        # unsigned poll registers nothing, and is only a lookup.
        return not command.ext.get(SIGNATURE)
    return command.code in LOOKUPS


def is_report(command: Command) -> bool:
    """Whether a proxy writes or removes its report of an unreached master. The proxy beside an application has only that one's user."""
    return command.code in KV_CHANGES and command.ext.get("namespace") == UNREACHED

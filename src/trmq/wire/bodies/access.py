"""JSON bodies of access control: users and their policies.

Source: ref:features#5.2; `UserInfo`, `AclInfo`.
"""

from __future__ import annotations

from msgspec import field

from .base import Body

SUBJECT_PREFIX = "User:"
ACTIONS = ("All", "Pub", "Sub", "Create", "Update", "Delete", "Get", "List")
KINDS = ("Cluster", "Namespace", "Topic", "Group")
REPLICATED = "replicated"
"""A field in a trmq broker's answer to a change: the slaves of its group get the change too."""
MARK_CONFIGURED = "trmqMarkConfigured"
"""trmq's own field of a request for the list of users. It asks for `UserInfo.trmq_configured`."""


class UserInfo(Body, omit_defaults=True):
    """Body of AUTH_CREATE_USER (3001) and AUTH_UPDATE_USER (3002), and answer to AUTH_GET_USER (3004). In a change, None keeps the present
    value."""

    password: str | None = None
    user_status: str | None = None
    user_type: str | None = None
    username: str | None = None
    trmq_send_rate: int | None = None
    """Messages a second at one broker group. In a change, 0 removes the limit. Apache's broker ignores it."""
    trmq_configured: bool | None = None
    """The user is set in the broker's configuration."""
    trmq_added_password: str | None = None
    """A new password that overlaps with the present one. It is not in `password`, so a broker that ignores it locks nobody out."""
    trmq_old_password: bool | None = None
    """Whether an old password is accepted too. In a change, False ends that."""


class PolicyEntryInfo(Body, omit_defaults=True):
    actions: list[str] = field(default_factory=list)
    decision: str | None = None
    resource: str | None = None
    source_ips: list[str] = field(default_factory=list)


class PolicyInfo(Body, omit_defaults=True):
    entries: list[PolicyEntryInfo] = field(default_factory=list)
    policy_type: str | None = None


class AclInfo(Body, omit_defaults=True):
    """Body of AUTH_CREATE_ACL (3006) and AUTH_UPDATE_ACL (3007), and answer to AUTH_GET_ACL (3009)."""

    policies: list[PolicyInfo] = field(default_factory=list)
    subject: str | None = None

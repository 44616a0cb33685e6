"""Headers of access control.

Source: ref:features#5.2.
"""

from __future__ import annotations

from .base import Header


class OneUser(Header):
    """AUTH_CREATE_USER (3001), AUTH_UPDATE_USER (3002), AUTH_DELETE_USER (3003) and AUTH_GET_USER (3004)."""

    username: str


class ListUsers(Header):
    """AUTH_LIST_USER (3005); `filter` is a part of the name."""

    filter: str | None = None


class OneAcl(Header):
    """AUTH_CREATE_ACL (3006), AUTH_UPDATE_ACL (3007) and AUTH_GET_ACL (3009). `subject` is `User:NAME`."""

    subject: str


class DeleteAcl(Header):
    """AUTH_DELETE_ACL (3008); without `resource`, all policies of the subject."""

    subject: str
    policy_type: str | None = None
    resource: str | None = None


class ListAcls(Header):
    """AUTH_LIST_ACL (3010); the filters are parts of the texts."""

    subject_filter: str | None = None
    resource_filter: str | None = None

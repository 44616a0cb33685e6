"""Headers of access control.

Source: ref:features#5.2.
"""

from __future__ import annotations

from .base import Header


class OneUser(Header):
    """3001 to 3004: create, update, delete, get."""

    username: str


class ListUsers(Header):
    """3005; `filter` is a part of the name."""

    filter: str | None = None


class OneAcl(Header):
    """3006, 3007, 3009: create, update, get. `subject` is `User:NAME`."""

    subject: str


class DeleteAcl(Header):
    """3008; without `resource`, all policies of the subject."""

    subject: str
    policy_type: str | None = None
    resource: str | None = None


class ListAcls(Header):
    """3010; the filters are parts of the texts."""

    subject_filter: str | None = None
    resource_filter: str | None = None

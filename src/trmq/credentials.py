"""`Credentials`: the name and the secret with which a user signs requests."""

from __future__ import annotations

import attrs


@attrs.frozen
class Credentials:
    """A user of a broker with access control. `access_key` is the user's name, and `secret_key` is the password.

    >>> trmq.Credentials("billing", "s3cret")
    Credentials(access_key='billing')
    """

    access_key: str
    secret_key: str = attrs.field(repr=False)

"""A body that its producer packed wrongly keeps no verb from the messages behind it."""

from __future__ import annotations

from trmq.client.messages import Received
from trmq.errors import MessageIllegal

from . import EXIT_DAMAGED, fail


class Bodies:
    """Of one run. `code`: its exit code, as far as they are concerned."""

    def __init__(self) -> None:
        self.code = 0

    def readable(self, message: Received) -> bool:
        """If not, standard error says so. Raises `MessageIllegal` if an extra is missing: nothing is wrong with the message then."""
        try:
            _ = message.body
        except MessageIllegal as error:
            if isinstance(error.__cause__, ImportError):
                raise
            self.code = fail(f"the body of {message!r} is not printed: {error}", EXIT_DAMAGED)
            return False
        return True

"""Reports a message body that cannot be decompressed, so that a command can continue with the next message."""

from __future__ import annotations

from trmq.client.values.messages import Received
from trmq.errors import MessageIllegal

from .exit_codes import EXIT_DAMAGED, fail


class Bodies:
    """Checks the bodies that one command prints. `code` is the resulting exit code."""

    def __init__(self) -> None:
        self.code = 0

    def readable(self, message: Received) -> bool:
        """Whether the body can be read. If not, print the reason. Raises `MessageIllegal` if the decompression library is not installed."""
        try:
            _ = message.body
        except MessageIllegal as error:
            if isinstance(error.__cause__, ImportError):
                raise
            self.code = fail(f"the body of {message!r} is not printed: {error}", EXIT_DAMAGED)
            return False
        return True

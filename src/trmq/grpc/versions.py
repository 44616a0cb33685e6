"""The enum values that older clients do not know.

The clients for Java and C# reject a route with an unknown message type, and Java's loses the text of a status with an unknown code. The
others ignore both. No client checks the type of a received message, and only lite consumers get the codes and the command of lite topics.
"""

from __future__ import annotations

import re

from .http2 import Call
from .schema import Code, MessageType

SINCE: dict[str, dict[MessageType | Code, tuple[int, ...]]] = {
    "JAVA": {Code.MESSAGE_BODY_EMPTY: (5, 0, 8), MessageType.LITE: (5, 1), MessageType.PRIORITY: (5, 2)},
    "DOTNET": {MessageType.LITE: (5, 2), MessageType.PRIORITY: (5, 2)},
}
_VERSION = re.compile(r"(\d{1,9})\.(\d{1,9})(?:\.(\d{1,9}))?")


def knows(language: str, call: Call, value: MessageType | Code) -> bool:
    """A client that names no version counts as an old one: it then cannot send the newer types, but it starts."""
    if (since := SINCE.get(language, {}).get(value)) is None:
        return True
    named = _VERSION.match(call.text(b"x-mq-client-version"))
    return named is not None and tuple(map(int, named.groups("0"))) >= since

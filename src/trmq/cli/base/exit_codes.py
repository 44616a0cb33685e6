"""The exit codes of `trmq`, and the message and code for each error."""

from __future__ import annotations

import sys

from trmq.common.plain_text import escape_controls
from trmq.errors import ConfigError, ConnectionLost, CorruptRecord, MessageIllegal, RequestTimeout, SendFailed, StoreMismatch

EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_CONNECT = 3
EXIT_DIFFERENT = 4
EXIT_TIMEOUT = 5
EXIT_VIOLATED = 6
EXIT_DAMAGED = 7
EXIT_INTERRUPTED = 130


def fail(message: str, code: int = EXIT_FAILED) -> int:
    """Print one sentence on standard error, and return the exit code."""
    print(f"trmq: {escape_controls(message, len('trmq: '))}", file=sys.stderr)
    return code


def explain(error: BaseException) -> int:
    """Print the message for an expected error, and return its exit code."""
    if isinstance(error, KeyboardInterrupt):
        return EXIT_INTERRUPTED
    if isinstance(error, BrokenPipeError):  # the reader closed our output, as `head` does; that is not an error
        from .output import end_output

        end_output()
        return 0
    if isinstance(error, ConfigError | StoreMismatch | MessageIllegal):
        return fail(str(error), EXIT_USAGE)
    if isinstance(error, CorruptRecord):
        return fail(str(error), EXIT_DAMAGED)
    if isinstance(error, RequestTimeout) or (isinstance(error, SendFailed) and error.unknown):
        return fail(str(error), EXIT_TIMEOUT)
    if isinstance(error, ConnectionLost) or (isinstance(error, SendFailed) and isinstance(error.__cause__, ConnectionLost)):
        return fail(str(error), EXIT_CONNECT)
    return fail(str(error) or type(error).__name__, EXIT_FAILED)

"""`Switches`: what the flags of a console let its visitors change."""

from __future__ import annotations

import attrs

from trmq.errors import ConfigError


@attrs.frozen
class Switches:
    """The flags that limit changes.

    Sending and resending need no flag. The other changes need users on every broker, or `allow_changes`.
    """

    read_only: bool = False
    allow_changes: bool = False

    def __attrs_post_init__(self) -> None:
        if self.read_only and self.allow_changes:
            raise ConfigError("a console cannot be read-only and allow changes: give only one of the two flags")

    @property
    def arguments(self) -> tuple[str, ...]:
        """These flags as arguments of `trmq console`."""
        return ("--read-only",) if self.read_only else ("--allow-changes",) if self.allow_changes else ()

    def refusal_to_send(self) -> str | None:
        return "this console is read-only: start it without --read-only (--console-read-only)" if self.read_only else None

    def refusal_to_change(self, all_guarded: bool) -> str | None:
        if self.read_only or self.allow_changes or all_guarded:
            return self.refusal_to_send()
        return (
            "a broker has no users, so everybody who reaches this console could make this change: "
            "turn on access control, or start the console with --allow-changes (--console-allow-changes)"
        )

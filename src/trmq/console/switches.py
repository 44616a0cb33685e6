"""`Switches`: what the flags of a console let its visitors change."""

from __future__ import annotations

import attrs

from trmq.errors import ConfigError

NO_AUTHORIZATION = "the console does not see authenticationEnabled=true and authorizationEnabled=true on every broker"


@attrs.frozen
class Switches:
    """The flags that limit changes.

    Sending and resending need no flag. A change that can lose messages needs brokers that check permissions, or `allow_deletions`. A change
    of a user needs such brokers whatever the flags say. The other changes need users on every broker, or one of the two flags.
    """

    read_only: bool = False
    allow_changes: bool = False
    allow_deletions: bool = False
    """It includes `allow_changes`."""

    def __attrs_post_init__(self) -> None:
        if self.read_only and (self.allow_changes or self.allow_deletions):
            raise ConfigError("a console cannot be read-only and allow changes: give only one of the two flags")

    @property
    def arguments(self) -> tuple[str, ...]:
        """These flags as arguments of `trmq console`."""
        flags = {"--read-only": self.read_only, "--allow-changes": self.allow_changes, "--allow-deletions": self.allow_deletions}
        return tuple(flag for flag, is_given in flags.items() if is_given)

    def refusal_to_send(self) -> str | None:
        return "this console is read-only: start it without --read-only (--console-read-only)" if self.read_only else None

    def refusal_to_change(self, all_guarded: bool) -> str | None:
        if self.read_only or self.allow_changes or self.allow_deletions or all_guarded:
            return self.refusal_to_send()
        return (
            "a broker has no users, so everybody who reaches this console could make this change: "
            "turn on access control, or start the console with --allow-changes (--console-allow-changes)"
        )

    def refusal_to_delete(self, all_authorize: bool) -> str | None:
        """Why the console refuses a purge, a topic's deletion and a change of its retention, or None."""
        if self.read_only or self.allow_deletions or all_authorize:
            return self.refusal_to_send()
        return (
            f"this change can lose messages, and {NO_AUTHORIZATION}: set these settings, or start the console with --allow-deletions "
            "(--console-allow-deletions)"
        )

    def refusal_to_change_users(self, all_authorize: bool) -> str | None:
        if self.read_only or all_authorize:
            return self.refusal_to_send()
        return f"users cannot be changed here, because {NO_AUTHORIZATION}: set these settings, or use `trmq user`"

"""DataVersion: how peers see that a table changed. Compared by equality, ordered by state version, counter, timestamp."""

from __future__ import annotations

from trmq.wire.bodies.route import DataVersion


def next_version(version: DataVersion, now_ms: int) -> DataVersion:
    """The version after one more change at `now_ms`. The state version stays: it is that of the group's master."""
    return DataVersion(counter=version.counter + 1, state_version=version.state_version, timestamp=now_ms)


def newer_state(version: DataVersion, now_ms: int) -> DataVersion:
    """The version after a promotion. Name servers prefer the higher state version. It is at least the time in seconds, so it also exceeds
    the versions that the slave missed while it was disconnected."""
    return DataVersion(counter=version.counter + 1, state_version=max(version.state_version + 1, now_ms // 1000), timestamp=now_ms)

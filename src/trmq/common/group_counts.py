"""Whether the machines of `trmq serve --groups N` agree about N. The brokers of the first group report it, since each machine has one.

A difference is reported, and stops nothing: machines differ during each rolling restart that raises N.
"""

from __future__ import annotations

from collections.abc import Mapping

GROUP_COUNT_FIELD = "trmqGroups"
"""In a broker's runtime info."""


def count_difference(runtimes: Mapping[str, Mapping[str, str]], *, elects: bool) -> str:
    """A sentence that says how the machines differ in `--groups`, or "" if they agree.

    `runtimes` has the runtime info of one group's brokers by address. It is empty for a broker that is down.

    A broker without the field runs in a plain `trmq serve`. With elections, that counts as one group. Without them it is not compared,
    because the slave of each group may run as a command of its own.
    """
    holders: dict[str, list[str]] = {}
    for address, runtime in sorted(runtimes.items()):
        if GROUP_COUNT_FIELD in runtime or (runtime and elects):
            holders.setdefault(runtime.get(GROUP_COUNT_FIELD, "1"), []).append(address)
    if len(holders) < 2:
        return ""
    counts = "; ".join(f"{count} at {', '.join(addresses)}" for count, addresses in holders.items())
    return (
        f"--groups differs between the machines ({counts}), so the last broker groups lack brokers: give all machines the same number, "
        "and not auto"
    )

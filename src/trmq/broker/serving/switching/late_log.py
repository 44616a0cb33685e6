"""Under elections: a broker whose log lacks the group's older records (`group_file`). Upholds P-HEAL-2.

It may be elected, because it may be the only one with the newest records. But it would move consumers, timers and transactions past the
older ones, and use queue offsets again. So it only lets its slaves copy, until one with the older records takes over.
"""

from __future__ import annotations

from trmq.config import BrokerConfig
from trmq.remoting import Answer
from trmq.replica.join_protocol import RESYNC
from trmq.replica.standing.group_file import GIVE_UP, GroupFile
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response


def problem(config: BrokerConfig, group_file: GroupFile) -> str:
    """Tell the operator what the log lacks, and what to do. It is "" if the log lacks nothing, or if the broker is never elected."""
    if not (lack := group_file.lack) or config.async_learner:
        return ""
    if not config.is_slave:
        return f"{lack}, so it serves no client: start a broker that has these records; {GIVE_UP}"
    return (
        f"{lack}, so it cannot serve as the master; it copies the missing records from a trmq master if its disk has room, and uses them "
        f"at its next start or election at the latest; with Apache's broker as the master, {RESYNC}"
    )


def report(config: BrokerConfig, group_file: GroupFile) -> dict[str, str]:
    """The keys of GET_BROKER_RUNTIME_INFO that say what the log lacks. Empty if it lacks nothing."""
    start = group_file.lacks_from
    return {} if start is None else {"trmqLacksFrom": str(start), "trmqLacks": problem(config, group_file)}


def refuse(group_file: GroupFile, command: Command) -> Answer:
    """The error answer of a broker whose log lacks older records. A pull gets SYSTEM_BUSY, and a one-way request nothing."""
    is_pull = command.code in (RequestCode.PULL_MESSAGE, RequestCode.LITE_PULL_MESSAGE)
    code = ResponseCode.SYSTEM_BUSY if is_pull else ResponseCode.SERVICE_NOT_AVAILABLE
    return None if command.is_oneway else encode_response(command, code, remark=f"service not available now: {group_file.lack}")

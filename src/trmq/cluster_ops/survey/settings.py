"""Risks in how a healthy group is set up: keys that differ among its brokers, and voters that share a zone."""

from __future__ import annotations

from collections.abc import Sequence

from trmq.common.group_counts import count_difference
from trmq.config.fields import peer_entries
from trmq.config.updates import GROUP_KEYS

from .reports import BrokerReport, release

WITH_APACHE = ("fileReservedTime", "brokerPermission", "maxMessageSize", "messageDelayLevel", "enablePropertyFilter", "flushDiskType")
"""Only these keys are compared with Apache's brokers. Many others have other defaults there."""
KEYS = (
    *WITH_APACHE,
    *("deleteWhen", "cleanFileForciblyEnable", "messageIndexEnable", "duplicateWindowKeys", "duplicateWindowMs"),
    *("inSyncReplicas", "minInSyncReplicas", "enableAutoInSyncReplicas", "allAckInSyncStateSet"),
    *("authenticationEnabled", "authorizationEnabled", "signatureNonceRequired"),
    *("autoCreateTopicEnable", "autoCreateSubscriptionGroup", "defaultTopicQueueNums", "defaultMessageRequestMode"),
    *("slaveReadEnable", "timerWheelEnable", "timerMaxDelaySec", "idleGroupExpirySec", "recallMessageEnable"),
    *("rejectTransactionMessage", "transactionTimeOut", "transactionCheckInterval", "transactionCheckMax"),
)
"""With another value of these keys, the next master keeps, accepts or delivers other messages."""


def setup_warnings(reports: Sequence[BrokerReport]) -> list[str]:
    """One sentence for each risk of one group."""
    candidates = [report for report in reports if report.config and report.config.get("asyncLearner") != "true"]
    found = [_difference(key, candidates) for key in KEYS] + [_shared_zone(reports), _other_group_count(reports)]
    return [warning for warning in found if warning]


def _difference(key: str, reports: Sequence[BrokerReport]) -> str:
    holders: dict[str, list[str]] = {}
    for report in reports:
        if key in report.config and (key in WITH_APACHE or release(report.runtime).startswith("trmq")):
            holders.setdefault(report.config[key], []).append(report.info.address)
    if len(holders) < 2:
        return ""
    values = "; ".join(f"{value} at {', '.join(addresses)}" for value, addresses in holders.items())
    command = f", or run `trmq config set {key}=VALUE -b {reports[0].info.broker_name}`" if key in GROUP_KEYS else ""
    return f"{key} differs between the brokers ({values}), so a failover changes it: give it the same value in all files{command}"


def _other_group_count(reports: Sequence[BrokerReport]) -> str:
    elects = any(report.config.get(key) == "true" for report in reports for key in ("enableDLegerCommitLog", "enableControllerMode"))
    return count_difference({report.info.address: report.runtime for report in reports}, elects=elects)


def _shared_zone(reports: Sequence[BrokerReport]) -> str:
    """Return a warning if all voters are in one zone, or else "".

    A voter that is missing, or that names no zone, may be in another one. A standby site is the other remedy for this risk.
    """
    if any(report.site and report.site.expected_standbys for report in reports):
        return ""
    voters = [report for report in reports if report.config.get("enableDLegerCommitLog") == "true"]
    if len(voters) < 2 or len(voters) < len(peer_entries(voters[0].config["dLegerPeers"])):
        return ""
    zones = [voter.runtime.get("trmqZone", "") for voter in voters]
    if not zones[0] or len({zone.lower() for zone in zones}) > 1:
        return ""
    return (
        f"all voters are in the zone {zones[0]} (ROCKETMQ_ZONE), so the broker group fails if that zone fails: distribute the voters over "
        "three zones"
    )

"""`Mending`: what handlers and metrics need of the tasks that repair a store."""

from __future__ import annotations

from typing import Protocol

from trmq.common.damage_report import DamageReport
from trmq.log.mending.scrubber import Scrubber
from trmq.wire.damage import FINDINGS_MAX, TEXT_MAX, DamagedPart, DamageState, GiveUp, GiveUpReport


class Mending(Protocol):
    """The `Mender` of an open store."""

    scrubber: Scrubber

    @property
    def members(self) -> tuple[str, ...]: ...

    async def give_up(self, request: GiveUp) -> GiveUpReport: ...


def damage_state(report: DamageReport, mending: Mending | None) -> DamageState:
    """A broker's damage as it tells operators. Lasting findings come first, because they need an operator."""
    findings = sorted(report.findings.values(), key=lambda finding: not finding.is_lasting)[:FINDINGS_MAX]
    return DamageState(
        count=len(report.findings),
        findings=[DamagedPart(finding.path, finding.text[:TEXT_MAX], finding.is_lasting) for finding in findings],
        found=report.found,
        repaired=report.repaired,
        scrub_passes=0 if mending is None else mending.scrubber.passes,
        scrubbed_bytes=0 if mending is None else mending.scrubber.bytes_read,
        members=[] if mending is None else list(mending.members),
    )

"""The answers of an elected master. No Trio.

    the record is not committed in time     SYSTEM_ERROR            the outcome is unknown: a failover may keep or remove the record
    it has too few copies                   SLAVE_NOT_AVAILABLE     the SyncStateSet has fewer brokers than inSyncReplicas
    otherwise                               as `pending_acks` says

Apache's controller mode answers the first case with FLUSH_SLAVE_TIMEOUT, which its clients take for a success.

Source: ref:ha#2.4, #7.6.
"""

from __future__ import annotations

from trmq.broker.base.commit.pending_acks import PendingBatch
from trmq.replica.commit import CommitRule
from trmq.wire.codes import ResponseCode
from trmq.wire.command import encode_response

UNCOMMITTED = "the replicas did not confirm the message within slaveTimeout: it is stored, but a failover may remove it; send it again"


def committed_frames(rule: CommitRule, batch: PendingBatch, flushed: int, held: int) -> list[bytes]:
    """Encode the answers to a batch of sends, by the table above. The log is committed up to `held`, and flushed up to `flushed`."""
    if batch.answers[-1].end <= min(held, rule.copied):
        return batch.frames(flushed, held)
    frames = []
    for one in batch.singly():
        if one.end > held:
            frames.append(encode_response(one.request, ResponseCode.SYSTEM_ERROR, remark=UNCOMMITTED))
        else:
            frames += PendingBatch(batch.conn, [one], batch.began, batch.quorum, one.end > rule.copied).frames(flushed, held)
    return frames

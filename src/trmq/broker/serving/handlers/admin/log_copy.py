"""The requests about damaged records: another member asks for a copy, or an operator gives them up. A broker answers in any role."""

from __future__ import annotations

from msgspec.structs import replace

from trmq.broker.serving.handlers.cold import waits_for_the_disk
from trmq.broker.state.round import Round
from trmq.config import BrokerConfig
from trmq.errors import RemoteProtocolError
from trmq.log.base.damage import Damaged
from trmq.log.commitlog.checked import PIECE_BYTES
from trmq.log.commitlog.commit_log import CommitLog
from trmq.remoting import Answer, Connection, Job
from trmq.replica.epochs import EpochList
from trmq.wire.bodies import encode_body
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.damage import GiveUp
from trmq.wire.headers.replica import ReadLog, ReadLogResponse


@waits_for_the_disk
def read_log(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer TRMQ_READ_LOG. It does not wait for a repair of this log, because the two members would wait for each other."""
    opened = round_.opened
    header = command.header(ReadLog)
    check_member(round_.broker.config, header)
    epochs = EpochList() if opened.failover is None else opened.failover.epochs
    is_master = not round_.broker.is_slave
    lacks_from = opened.group_file.lacks_from
    member = round_.broker.public_address
    # This log began later than the group's. Another member still has the record.
    # It answers as no master, because a starting slave gives up a tail that its master lacks.
    if lacks_from is not None and header.offset < opened.store.min_phy:
        return encode_response(command, ResponseCode.SUCCESS, ReadLogResponse("lacks", is_master=False, member=member))
    answer, records = copy_of(opened.store.log, epochs, header, is_master=is_master)
    return encode_response(command, ResponseCode.SUCCESS, replace(answer, member=member), body=records)


def give_up(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer TRMQ_GIVE_UP."""
    header = command.header(GiveUp)

    async def work() -> bytes:
        report = await round_.opened.mending.require().give_up(header)
        return encode_response(command, ResponseCode.SUCCESS, body=encode_body(report))

    return Job(work)


def check_member(config: BrokerConfig, header: ReadLog) -> None:
    """Raise `RemoteProtocolError` unless the request names this broker's group."""
    if (header.cluster_name, header.broker_name) != (config.broker_cluster_name, config.broker_name):
        remark = f"only a broker of broker group {config.broker_name} in cluster {config.broker_cluster_name} may read its log"
        raise RemoteProtocolError(remark, ResponseCode.NO_PERMISSION)


def copy_of(log: CommitLog, epochs: EpochList, header: ReadLog, *, is_master: bool) -> tuple[ReadLogResponse, memoryview | bytes]:
    """The answer's header, and the sound records that it asks for."""
    offset = header.offset
    if not log.min_phy <= offset < log.max_phy:
        return ReadLogResponse("expired" if offset < log.min_phy else "lacks", is_master=is_master), b""
    size = max(1, min(header.size, PIECE_BYTES, epochs.end_of(offset) - offset))
    try:
        # An open handle would still read a removed file, and so undo only a part of a deletion by hand.
        if (segment := log.segment_at(offset)) is not None and not log.disk.exists(segment.path):
            raise log.damage.error(segment.base)
        records = log.checked.run(offset, size)
    except Damaged as damaged:
        place = damaged.place
        # An operator may have deleted the oldest files of all members by hand.
        if all(_has_vanished(log, segment.base) for segment in log.segments if segment.base <= place.start):
            return ReadLogResponse("vanished", is_master=is_master), b""
        return ReadLogResponse("damaged", is_master=is_master, damage_end=place.end if place.is_measured else 0), b""
    return ReadLogResponse("copy", epochs.at(offset).number, is_master), records


def _has_vanished(log: CommitLog, base: int) -> bool:
    place = log.damage.at(base)
    return place is not None and place.has_vanished

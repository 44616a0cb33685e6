"""The values and messages of an election. A message may be lost, repeated or late."""

from __future__ import annotations

from typing import Annotated, NamedTuple, TypeAlias

import msgspec

from trmq.wire.headers import Int64

Term = Annotated[int, msgspec.Meta(ge=0, lt=1 << 31)]
"""The term of a voter becomes an epoch, which has 32 bits. A message with a number outside its type is refused. Else the receiver would
take that number, and then fail each time that it saves or sends it."""


class Position(NamedTuple):
    """The end of a log, and the term of its last record. Of two logs, the one with the larger position is more up to date."""

    last_term: Int64
    end: Int64


class Vote(msgspec.Struct, frozen=True):
    """What a member must remember after a crash. `floor` is set while its log may lack records that it once acknowledged."""

    term: int = 0
    voted_for: str | None = None
    floor: Position | None = None
    emptied: bool = False
    """The member has returned without its log, and has not reached its floor since."""


class Message(msgspec.Struct, frozen=True):
    """The base of all messages. `term` is the sender's. Tags and field names go over the wire."""

    sender: str
    to: str
    term: Term


class Survey(Message, tag="Survey", frozen=True):
    """A member without saved state asks for the term and the position. The answer repeats the random `token`, so an old one is ignored."""

    token: Int64
    in_return: bool = False
    """The receiver must not ask back. Otherwise two members could ask each other for ever."""


class SurveyAnswer(Message, tag="SurveyAnswer", frozen=True):
    """The answer to a `Survey`. A `blank` sender has no saved state. `emptied` repeats that field of its `Vote`."""

    token: Int64
    position: Position
    blank: bool = False
    emptied: bool = False


class VoteRequest(Message, tag="VoteRequest", frozen=True):
    """A candidate asks for a vote in `for_term`. `position` is the end of its log, and `begins` the start.

    With `pre`, it only asks whether the receiver would vote, and changes no state. With `transfer`, the leader has asked the sender to take
    over.
    """

    token: Int64
    for_term: Term
    position: Position
    pre: bool
    transfer: bool = False
    begins: Int64 = 0


class VoteAnswer(Message, tag="VoteAnswer", frozen=True):
    """The answer to the `VoteRequest` with this `token`. `intact` and `rebooted` repeat those fields of the sender's `Fitness`."""

    token: Int64
    granted: bool
    intact: bool = False
    rebooted: bool = False


class Heartbeat(Message, tag="Heartbeat", frozen=True):
    """The leader's sign of life. `beat` counts its heartbeats, and `sent` is the time on its clock. The answer repeats both."""

    beat: Int64
    sent: float


class HeartbeatAnswer(Message, tag="HeartbeatAnswer", frozen=True):
    """A follower's answer to a `Heartbeat`. `eligible` says whether it could take over. `begins` is the start of its log."""

    beat: Int64
    sent: float
    position: Position
    eligible: bool
    begins: Int64 = 0
    saves_slowly: bool = False
    """It is the preferred member, but would probably lose the vote of a transfer."""


class TakeOver(Message, tag="TakeOver", frozen=True):
    """The leader asks a follower to start an election at once."""


ElectionMessage: TypeAlias = Survey | SurveyAnswer | VoteRequest | VoteAnswer | Heartbeat | HeartbeatAnswer | TakeOver

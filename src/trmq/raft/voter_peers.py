"""`VoterPeers`: the links between voters. Each message carries its sender's `View`, so the voters' settings need not be equal."""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache

import msgspec
import trio

from trmq.wire.headers.controller import RaftMessage

from .messages import Message, Position, SurveyAnswer
from .peers import Peers
from .reconfiguration import Reconfiguration, Verdict
from .roster import VOTER_ID, View

NOTICES = ""
"""Names the link to an outdated voter, whose id may belong to another address by now."""
VIEW_MAX = 32 * 1024
"""The most characters of a received view. A longer one is cut, and so cannot be decoded."""
_decode_view = msgspec.json.Decoder(View).decode


class VoterPeers(Peers):
    """`Peers` whose members and addresses can change while they run.

    Set `voters`, and call `announce`, before the port opens.
    """

    voters: Reconfiguration
    announced: View | None = None

    def announce(self, view: View) -> None:
        """Send this view from now on, and use its addresses."""
        if view != self.announced:
            self.announced = view
            self.use(view.group(self.group), changed=False)
            self._header = RaftMessage(self.group.name, self.group.peers, self.group.me, view=msgspec.json.encode(view).decode())
            self._other_addresses = {member: seat.address for member, seat in view.seats.items()}

    def _mismatch(self, header: RaftMessage, message: Message) -> str | None:
        """Pass the sender's view to `voters`, and decide whether the election gets the message.

        None accepts the message. A text drops it, and is logged as the reason. An empty text drops it without a log line.
        """
        group = self.group
        roster = self.voters.roster
        if header.view is None and roster.version:
            return "its version of trmq cannot follow a change of the voters: upgrade it"
        if header.view is None or header.group != group.name or header.sender == group.me:
            return super()._mismatch(header, message)
        if (view := _view_of(header.view[:VIEW_MAX])) is None or header.sender not in view.seats:
            return "its list of voters cannot be read: run the same version of trmq on all members"
        verdict = self.voters.hear(message, view, trio.current_time())
        if verdict is Verdict.FOREIGN:
            if view.founded:
                return f"its data directory belongs to another group with the name {group.name}: correct its {group.keys}Peers, or stop it"
            return f"it has {group.keys}Peers={header.peers[:500]}, not {group.peers}: give all members the same ids"
        if verdict is Verdict.HEARD:
            return None
        # The sender's view is outdated, which is no mistake of the operator. Any message of ours brings it the current one.
        is_notice = isinstance(message, SurveyAnswer) and not message.token  # two outdated voters must not answer each other for ever
        if not is_notice and NOTICES not in self._backlogs:
            self._send(NOTICES, view.seats[header.sender].address, SurveyAnswer(group.me, header.sender, 0, 0, Position(0, 0)))
        return ""


@lru_cache(maxsize=16)
def _view_of(text: str) -> View | None:
    """Decode and check a received view. Returns None if it is invalid.

    The result is cached, because each heartbeat and each answer repeats its sender's view.
    """
    with suppress(ValueError, RecursionError):
        view = _decode_view(text)
        valid = all(VOTER_ID.fullmatch(member) and 0 <= seat.address[1] <= 65535 for member, seat in view.seats.items())
        if valid and view.roster.members and view.seats.keys() >= {*view.roster.members, *view.roster.goal, *view.roster.retired}:
            return view
    return None

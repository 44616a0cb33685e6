"""What a leader knows about its followers from their answers to its heartbeats."""

from __future__ import annotations

from .messages import HeartbeatAnswer, Position

NEVER = float("-inf")


class Followers:
    """The answers of one term. An answer counts from the time when its heartbeat was *sent*. So the old answers that a paused leader finds
    when it continues do not prove that it still has a majority."""

    def __init__(self, now: float) -> None:
        self.beat = 0
        self.answers: dict[str, HeartbeatAnswer] = {}
        self._elected = now
        self._heard: dict[str, float] = {}
        self._beats: dict[str, int] = {}
        self._positions: list[Position] = []  # the leader's, at its last two heartbeats

    def next_beat(self, position: Position) -> int:
        self.beat += 1
        self._positions = [*self._positions[-1:], position]
        return self.beat

    def answered(self, answer: HeartbeatAnswer) -> None:
        if answer.beat > self._beats.get(answer.sender, 0):
            self.answers[answer.sender] = answer
            self._beats[answer.sender] = answer.beat
            self._heard[answer.sender] = answer.sent

    def keep(self, members: list[str], new: list[str], now: float) -> None:
        """Forget all but `members`. The `new` ones get a full timeout for their first answer."""
        self.answers = {member: answer for member, answer in self.answers.items() if member in members}
        self._heard = {member: sent for member, sent in self._heard.items() if member in members} | dict.fromkeys(new, now)

    def answered_since(self, time: float, members: list[str], needed: int) -> bool:
        return sum(self._heard.get(member, self._elected) > time for member in members) >= needed

    def confirmed(self, members: list[str], needed: int) -> int:
        """The last heartbeat that `needed` of the members have answered."""
        return [self.beat, *sorted((self._beats.get(member, 0) for member in members), reverse=True)][needed]

    def keeps_up(self, answer: HeartbeatAnswer) -> bool:
        """Whether the follower is at most one heartbeat behind. Under load it is never quite at the leader's position."""
        return answer.position >= self._positions[0]

    def with_older_records(self, begins: int, since: float) -> str | None:
        """The eligible follower whose log begins first, if it begins before `begins` and reaches that offset."""
        fresh = [one for one in self.answers.values() if one.eligible and one.sent > since and one.begins < begins <= one.position.end]
        return min(fresh, key=lambda one: one.begins).sender if fresh else None

    def best(self, since: float) -> str | None:
        """The eligible follower with the best log, of those that have answered after `since`. If several keep up, the start counts."""
        fresh = [answer for answer in self.answers.values() if answer.eligible and answer.sent > since]
        return max(fresh, key=lambda one: (self.keeps_up(one), -one.begins, one.position, one.beat)).sender if fresh else None

"""`GroupSender`: a `Sender` whose send stays at one broker group while its outcome there is unknown.

Only that group can tell whether it has the message: by the mark of a repeat, or with a window (duplicateWindowKeys). So the send goes to
the same queue until the group's master answers, also where a plain `Sender` would give up. It waits while the group has no master, and
while the old master refuses. These tries do not count for `retries`, and their time does not count for `timeout`.

A send that certainly stored nothing goes to other groups as usual. It stays at the last one when its tries are used up. Only such a send
follows a static topic's queue to its new leader.

Source: ref:design#D6. Upholds P-ONCE-3.
"""

from __future__ import annotations

from math import inf

import attrs
import trio

from trmq.client.core.window import Window
from trmq.client.values.messages import SendStatus
from trmq.client.values.retry import Verdict, judge_send
from trmq.errors import ConfigError, RemoteRefused
from trmq.message import MessageQueue
from trmq.wire.codes import ResponseCode

from .failover import SendTries
from .sender import Send, Sender

# The pause between two tries doubles each time. A new or returning master ends it.
PAUSE_FIRST_S = 0.05
PAUSE_MAX_S = 1.0


@attrs.define(eq=False, slots=False)
class GroupSender(Sender):
    """A `Sender` for the producer's option `retry_in_group`.

    A send stays for at most `stay_s`. Then it fails, or with `then_elsewhere` it uses its remaining tries at other groups.
    """

    stay_s: float = 0.0
    then_elsewhere: bool = False

    def __attrs_post_init__(self) -> None:
        super().__attrs_post_init__()
        if not self.stay_s > 0:
            raise ConfigError(f"retry_in_group={self.stay_s}: give the seconds for which a send stays at its broker group, more than 0")

    async def _try(self, send: Send, window: Window | None, target: MessageQueue, address: str, left: float) -> None:
        """Make one try. Then stay at its broker group, unless the send is decided, or has stored nothing and has tries left."""
        # Clear the flag for this try, to learn whether the outcome at this broker group is unknown.
        unknown_before = send.tries.unknown
        send.tries.unknown = False
        await super()._try(send, window, target, address, left)
        unknown_here = send.tries.unknown
        send.tries.unknown = send.tries.unknown or unknown_before
        if self._is_decided(send) or (send.tries.left and not unknown_here and send.stored is None):
            send.stays_until = inf
            return
        await self._stay(send, target, min(send.stays_until, trio.current_time() + self.stay_s))
        # The time of the stay does not count for the timeout.
        send.deadline = trio.current_time() + left
        send.stays_until = inf
        if self._is_decided(send) or not self.then_elsewhere:
            send.tries.left = 0

    def _repeats_at(self, broker_name: str) -> bool:
        """Whether this broker group recognises a repeat. Unlike in `Sender`, `retries` does not matter."""
        return broker_name in self.instance.health.elects

    def _repeat_until(self, send: Send, target: MessageQueue) -> float:
        """Until when a send with an unknown outcome waits for the group's next master. That time in a backlog is a part of the stay."""
        send.stays_until = min(send.stays_until, trio.current_time() + self.stay_s)
        return min(send.stays_until, send.deadline) if self._repeats_at(target.broker_name) else -inf

    def _is_decided(self, send: Send) -> bool:
        """Whether the send needs no further try: it is stored with an accepted status, or finally refused."""
        if send.stored is not None and (send.stored.status is SendStatus.SEND_OK or not self.retry_not_ok):
            return True
        code = send.problem.code if isinstance(send.problem, RemoteRefused) else None
        passes = code == ResponseCode.NOT_LEADER_FOR_QUEUE or (code == ResponseCode.FLOW_CONTROL and send.waits_for_rate)
        return code is not None and not passes and judge_send(code) is Verdict.REFUSED

    async def _stay(self, send: Send, queue: MessageQueue, until: float) -> None:
        """Repeat the send at `queue`. Each try is a send to a fixed queue, and its outcome becomes that of `send`."""
        pause = PAUSE_FIRST_S
        while (now := trio.current_time()) < until and not self._is_decided(send):
            home = self.instance.home(queue)
            # Nothing is stored, so the send may follow a static topic's queue to its new leader.
            if not send.tries.unknown and send.stored is None:
                queue = MessageQueue(queue.topic, home, queue.queue_id)
            if (address := self.instance.live_master(queue.topic, queue.broker_name)) is not None and home == queue.broker_name:
                once = attrs.evolve(send, queue=queue, fixed_queue=True, tries=SendTries(0), deadline=min(until, now + self.timeout))
                once.tries.unknown = send.tries.unknown
                if (slot := await self._find_slot(once, now)) is not None:
                    await super()._try(once, *slot, min(until - now, self.timeout))
                send.problem = once.problem
                send.stored = once.stored
                send.tries.unknown = once.tries.unknown
                send.carried = once.carried
            # Pause, unless another master has appeared during this try.
            if self.instance.live_master(queue.topic, queue.broker_name) in (None, address) and not self._is_decided(send):
                self.instance.refresh_soon(queue.topic)
                with trio.move_on_at(min(until, trio.current_time() + pause)):
                    await self.instance.health.wait_for_change()
                pause = min(2 * pause, PAUSE_MAX_S)

"""`Round`: one life of a deployment, in which many scripts are played.

A new cluster for each script would allow only about twenty scripts a second. So a script finds the state that the earlier ones of its round
have left. The simulation is deterministic, so the scripts of a round replay it exactly.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from functools import partial

import trio

from fuzz.deployments.base import PEER_IP, Deployment
from fuzz.oracles import Finding, require, watching_the_log
from fuzz.peer import Peer
from fuzz.steps import Script, decode_script
from property.parked_run import END_S, ParkedRun
from trmq.errors import TrmqError

SCRIPTS_MAX = 300
PATIENCE_S = 30
"""How long a server may take to answer again after a valid request, such as one for another role."""
SETTLE_S = 70.0
"""The wait at a round's end. An unfinished frame may stay for a minute."""
SHORT_SETTLE_S = 5.0


class Round:
    """`play` and `finish` raise `Finding`, or the error that has ended a server. `served` names the requests that have succeeded."""

    def __init__(self, kind: type[Deployment]) -> None:
        self.served: set[str] = set()
        self.is_over = False
        """The round takes no more scripts: it is long enough, or a script has changed the cluster too much."""
        self._played = 0
        self._exits = ExitStack()
        self._log = self._exits.enter_context(watching_the_log())
        self._run = ParkedRun(seed=0)
        self._exits.callback(self._run.close)
        self._run.do(partial(self._start, kind))

    def play(self, data: bytes) -> None:
        if script := decode_script(data):
            self._do(partial(self._play, script))

    def finish(self) -> None:
        """Check what the scripts have left behind: timers, connections, and the servers' files."""
        if not self._run.is_over:
            self._do(self._finish)

    def close(self) -> None:
        self._exits.close()

    def _do(self, job: Callable[[], Awaitable[None]]) -> None:
        try:
            self._run.do(job)
        except* self._deployment.stops:
            self.is_over = True
        self._log.check()

    async def _start(self, kind: type[Deployment]) -> None:
        nursery = await self._run.stack.enter_async_context(trio.open_nursery())
        self._run.stack.callback(nursery.cancel_scope.cancel)
        self._deployment = kind(nursery)
        await self._deployment.start()
        require(await self._serves(), "the deployment does not serve before the first script")

    async def _play(self, script: Script) -> None:
        await Peer(self._deployment, self.served).play(script)
        self._played += 1
        self.is_over = self._played == SCRIPTS_MAX or trio.current_time() > END_S / 2
        if not await self._serves():
            self._log.check()
            require(not self._deployment.has_users, "a cluster with users no longer serves its operator")
            await self._require_answers()
            self.is_over = True

    async def _finish(self) -> None:
        deployment = self._deployment
        await trio.sleep(SETTLE_S if deployment.outwaits_silence else SHORT_SETTLE_S)
        self._log.check()
        if deployment.outwaits_silence:
            servers = [host for host in deployment.lab.world.hosts.values() if host is not deployment.peer]
            kept = [stream.local for host in servers for stream in host.streams if stream.remote[0] == PEER_IP]
            require(not kept, f"after {SETTLE_S:g} s of silence, the servers keep the peer's connections to {kept}")
        await deployment.restart()
        await trio.sleep(SHORT_SETTLE_S)
        await self._require_answers()

    async def _serves(self) -> bool:
        with suppress(TrmqError):
            return await self._deployment.serves()
        return False

    async def _require_answers(self) -> None:
        deadline = trio.current_time() + PATIENCE_S
        while True:
            try:
                await self._deployment.probe()
                return
            except TrmqError as error:
                if trio.current_time() > deadline:
                    raise Finding(f"a server has not answered for {PATIENCE_S} s") from error
            await trio.sleep(1)

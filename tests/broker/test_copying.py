"""Tables reach a slave whatever is in the way, and large ones keep nobody waiting."""

from __future__ import annotations

import trio
from trio.testing import MockClock

from broker.test_replication import OK, pair, put
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import encode_response


async def test_a_table_that_was_not_given_is_asked_for_again_while_others_change(autojump_clock: MockClock) -> None:
    async with pair() as two:
        client, master = await two.client(), two.lab.brokers["a"]
        await client.heartbeat()
        usual = dict(master.handlers)
        master.handlers[RequestCode.GET_ALL_TOPIC_CONFIG] = lambda _, __, command: encode_response(command, ResponseCode.SYSTEM_BUSY)
        for offset in range(13):
            assert (await put(client)).code == OK
            await client.commit("g", "T", 0, offset)
            await trio.sleep(5)
            master.handlers = usual
        assert "T" in two.lab.brokers["a1"].topics

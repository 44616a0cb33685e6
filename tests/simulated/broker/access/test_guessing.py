"""Guessing passwords is slow, and a correct client at the same address does not notice it. All times are simulated."""

from __future__ import annotations

from collections import Counter
from itertools import count

import pytest
import trio

from simulated.broker.harness import running, send_header
from simulated.broker.secured import DENIED, ROOT, SECURED, as_apache, member, signing, user
from trmq.common.guesses import ADDRESSES_MAX, CHECK_DELAY_S, Guesses
from trmq.credentials import Credentials
from trmq.errors import ConnectionLost
from trmq.remoting import RemotingClient
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import encode_request, fields_of
from trmq.wire.frame import FrameDecoder

SEND = RequestCode.SEND_MESSAGE_V2
WRONG = Credentials("root", "former")
AT_ONCE_S = 0.05


def guess(number, password=None):
    """A send, because the kernel has a path of its own for those."""
    who = Credentials("root", password or f"guess-{number}")
    return encode_request(SEND, number, as_apache(fields_of(send_header("T", "")), b"x", who), b"x")


async def connect(lab):
    return await lab.world.host("client").connect((lab.world.host("broker").ip, 10911))


async def time_of_first_send(lab, credentials=ROOT):
    began = trio.current_time()
    assert (await (await signing(lab, credentials)).send()).code == 0
    return trio.current_time() - began


async def test_a_mistyped_password_is_refused_at_once(autojump_clock):
    async with running(**SECURED) as lab:
        began = trio.current_time()
        for _ in range(3):
            assert (await (await signing(lab, WRONG)).send()).code == DENIED
        assert trio.current_time() - began < AT_ONCE_S


@pytest.mark.parametrize("has_a_user", [False, True])
async def test_few_of_the_guesses_that_arrive_together_are_checked(autojump_clock, has_a_user):
    """A user of its own does not help the guesser of another one's password."""
    async with running(**SECURED) as lab:
        await member(lab, "ann", "* Pub")
        await time_of_first_send(lab)
        stream, decoder, answers = await connect(lab), FrameDecoder(), []
        own = encode_request(SEND, 0, as_apache(fields_of(send_header("T", "")), b"x", user("ann")), b"x") if has_a_user else b""
        began = trio.current_time()
        await stream.send_all(b"".join(own + guess(number) for number in range(1, 300)) + guess(300, ROOT.secret_key))
        while not any(answer.opaque == 300 for answer in answers):
            answers += decoder.feed(await stream.receive_some())
        verdicts = Counter(answer.code for answer in answers if answer.opaque)
        assert verdicts.keys() == {DENIED, ResponseCode.SYSTEM_BUSY}
        assert verdicts[DENIED] <= 21 + 10 * (trio.current_time() - began)
        assert {answer.code for answer in answers if not answer.opaque} == ({0} if has_a_user else set())


async def test_hanging_up_after_each_guess_does_not_help(autojump_clock):
    """The guesser takes 10 ms of silence for a refusal. Soon the right password is as silent."""

    async def is_answered_at_once(frame):
        async with await connect(lab) as stream:
            await stream.send_all(frame)
            with trio.move_on_after(0.01):
                return FrameDecoder().feed(await stream.receive_some())[0].code == 0
        return False

    async with running(**SECURED) as lab:
        assert await is_answered_at_once(guess(0, ROOT.secret_key))
        for number in range(500):
            assert not await is_answered_at_once(guess(number))
        assert not await is_answered_at_once(guess(0, ROOT.secret_key))
        assert await time_of_first_send(lab) < CHECK_DELAY_S + AT_ONCE_S, "a client at that address is not locked out"
        await trio.sleep(15)
        assert await time_of_first_send(lab) < AT_ONCE_S


@pytest.mark.parametrize("reconnects", [False, True])
async def test_misconfigured_clients_do_not_hinder_the_same_user_at_their_address(autojump_clock, reconnects):
    """Fifty copies of a program have missed a change of the password, and try again without a pause."""

    async def keep_failing():
        remoting = RemotingClient(lab.world.host("client"), nursery, credentials=WRONG)
        address = lab.world.host("broker").ip, 10911
        while True:
            assert (await remoting.request(address, SEND, send_header("T", ""), b"x", timeout=3)).code == DENIED, "it learns why"
            next(refusals)
            if reconnects:
                await remoting.close(address)

    refusals = count()
    async with running(**SECURED) as lab, trio.open_nursery() as nursery:
        for _ in range(50):
            nursery.start_soon(keep_failing)
        for _ in range(60):
            await trio.sleep(0.5)
            assert await time_of_first_send(lab) < AT_ONCE_S
        assert 100 < next(refusals) < 30 * 30
        nursery.cancel_scope.cancel()


async def test_a_client_that_came_before_its_user_is_served_as_soon_as_that_exists(autojump_clock):
    async with running(**SECURED) as lab:
        early = await signing(lab, user("ann"))
        for _ in range(40):
            assert (await early.send()).code == DENIED
        await member(lab, "ann", "* Pub")
        began = trio.current_time()
        assert [(await early.send()).code for _ in range(20)] == [0] * 20
        assert trio.current_time() - began < AT_ONCE_S


async def test_strangers_that_hold_all_connections_keep_no_user_out(autojump_clock):
    async with running(**SECURED, connections_max=8) as lab:
        served = await signing(lab, ROOT)
        await served.send()
        strangers = []
        for _ in range(20):
            strangers.append(await lab.client())
            assert (await strangers[-1].send()).code == DENIED
        assert (await served.send()).code == 0
        assert await time_of_first_send(lab) < AT_ONCE_S
        with pytest.raises(ConnectionLost):
            await strangers[0].send()


def test_an_address_delays_no_other_and_the_oldest_is_forgotten():
    guesses = Guesses()
    for _ in range(200):
        guesses.failed("guesser", 0.0, is_first_of_connection=True)
    assert guesses.delay_of_check("guesser", 0.0) > 0
    assert guesses.delay_of_check("other", 0.0) == guesses.failed("other", 0.0, is_first_of_connection=True) == 0
    for number in range(ADDRESSES_MAX):
        guesses.failed(str(number), 0.0, is_first_of_connection=True)
    assert guesses.delay_of_check("guesser", 0.0) == 0

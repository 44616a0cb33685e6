"""The kernel and the Python path give a signed send or pull the same verdict, also if it is forged or odd."""

from __future__ import annotations

from itertools import count

import hypothesis
import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from simulated.broker.secured import DENIED, ROOT, SECURED, create, grant, member, signing, user
from simulated.kernel.frames import FORMS, LETTERS, fields, frame, mostly, ordinary, pull_fields
from simulated.kernel.paths import needs_kernel, on_both_paths
from simulated.kernel.stories import request, same_on_both, served
from trmq.broker.serving.server import clearances, runs
from trmq.broker.serving.server.ports import MainPort
from trmq.host import WouldBlock
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.frame import FrameDecoder
from trmq.wire.limits import SENDER
from trmq.wire.signature import NONCE, QUERY_FLAG, STAMP, signature, signed_values, stamp

pytestmark = [needs_kernel, pytest.mark.slow]

SEND, OLD_SEND, PULL = 310, 10, 11
WAIT_S = 5
"""Longer than the delays of a few wrong passwords."""


class Shop:
    """One connection to a broker on which the user shop may use topic T and group g."""

    def __init__(self, peer, *, is_stamping, form="java"):
        self.peer, self.is_stamping, self.form = peer, is_stamping, form
        self.nonce, self.numbers = "", count(1)

    async def open(self):
        await member(self.peer.lab, "shop", "Topic:T Pub Sub", "Group:g Sub")
        self.admin = await signing(self.peer.lab, ROOT)
        await self.connect()
        assert await self.ask(self.signed("root"), self.signed("root", topic="U")) == [0, 0]  # the first send opens a queue
        return self

    async def connect(self):
        """Open a new connection, and ask for its nonce."""
        self.peer.stream = None
        (answer,) = FrameDecoder().feed(b"".join(await self.peer.ask(request(RequestCode.TRMQ_NONCE, {}))))
        self.nonce = answer.ext[NONCE]

    def signed(self, name="shop", code=SEND, topic="T", more=None, *, later=None, password=None, **other_stamp):
        """A request. The fields in `more` are signed, and those in `later` are not. None removes a field."""
        number = next(self.numbers)
        ext = pull_fields(0, topic) if code == PULL else fields(topic, 0, ordinary(number))
        ext = {LETTERS[key] if code == SEND else key: value for key, value in ext.items()} | {"AccessKey": name} | (more or {})
        if self.is_stamping or other_stamp:
            parts = {"nonce": self.nonce, "number": number, "for_code": code} | other_stamp
            ext[STAMP] = stamp(parts["nonce"], parts["number"], parts["for_code"], ext)
        body = b"" if code == PULL else b"hello"
        ext["Signature"] = signature((password or user(name).secret_key).encode(), signed_values(ext, 400), body).decode()
        ext |= later(ext) if later else {}
        return frame(number, {key: value for key, value in ext.items() if value is not None}, body, code, self.form)

    async def ask(self, *frames):
        """The codes of the answers, in the order of the requests' numbers."""
        answers = FrameDecoder().feed(b"".join(await self.peer.ask(b"".join(frames), WAIT_S)))
        return [answer.code for answer in sorted(answers, key=lambda answer: answer.opaque)]


def moved_border(ext):
    """Move a value into a new field just behind its own. The signed text stays the same, so only a stamp shows that."""
    name = next(name for name in ("a", "producerGroup", "subscription") if name in ext)
    return {name: "", f"{name}!": ext[name]}


def other_spelling(ext):
    """The last character of a signature has two bits without a meaning."""
    given = ext["Signature"]
    return {"Signature": given[:-2] + chr(ord(given[-2]) + 1) + "="}


ODD = {
    "a wrong password": {"password": "guess"},
    "another user's password": {"password": ROOT.secret_key},
    "no signature": {"later": lambda ext: {"Signature": None}},
    "an empty signature": {"later": lambda ext: {"Signature": ""}},
    "half a signature": {"later": lambda ext: {"Signature": ext["Signature"][:12]}},
    "no padding": {"later": lambda ext: {"Signature": ext["Signature"][:-1]}},
    "another spelling": {"later": other_spelling},
    "an unsigned field": {"later": lambda ext: {"z": "1"}},
    "an unsigned empty field": {"later": lambda ext: {"z": ""}},
    "a signed flag of old clients": {"more": {QUERY_FLAG: "true"}},
    "an unsigned flag of old clients": {"later": lambda ext: {QUERY_FLAG: "true"}},
    "a moved border": {"later": moved_border},
    "wide characters": {"more": {"名": "🙂é", "\uff5e": "", "🙂": "x"}},
    "a second topic": {"more": {"Topic": "U"}},
    "another group": {"more": {"consumerGroup": "h"}},
    "another sender": {"more": {SENDER: "shop"}},
    "a request for a reply": {"more": dict.fromkeys(("i", "properties"), "REPLY_TO_CLIENT\x01me\x02UNIQ_KEY\x01K\x02")},
    "an old stamp": {"number": 1},
    "a stamp far ahead": {"number": 2**63 + 5},
    "a stamp of another connection": {"nonce": "0" * 24},
    "a stamp without a nonce": {"nonce": ""},
    "a stamp for another code": {"for_code": 320},
    "a stamp in another field": {"later": lambda ext: {STAMP: None, "AccessFrest": ext.get(STAMP)}},
    "a field before the stamp": {"more": {"A": "#trmq:"}},
    "no stamp": {"later": lambda ext: {STAMP: None}},
}
CHANGES = {
    "deny": lambda shop: grant(shop.admin, "shop", "Topic:T", "Pub Sub", "Deny"),
    "allow elsewhere": lambda shop: grant(shop.admin, "shop", "Topic:T", "Pub Sub", "Allow", "192.0.2.0/24"),
    "disable": lambda shop: create(shop.admin, "shop", RequestCode.AUTH_UPDATE_USER, user_status="disable"),
    "change the password": lambda shop: create(shop.admin, "shop", RequestCode.AUTH_UPDATE_USER, password="newer"),
    "delete": lambda shop: shop.admin.ask(RequestCode.AUTH_DELETE_USER, {"username": "shop"}),
}
SETTINGS = [{}, {"signature_nonce_required": True}, {"bind_replies_to_user": False}]
SETTINGS += [{"authentication_whitelist": str(OLD_SEND), "authorization_whitelist": str(OLD_SEND)}]
SETTINGS += [{"authorization_enabled": False}, {"duplicate_window_keys": 100}]
REQUESTS = st.tuples(
    mostly(["shop", "shop", "root"], ["nobody"]),
    st.sampled_from([SEND, SEND, OLD_SEND, PULL]),
    mostly(["T"], ["U", "%RETRY%g"], 5),
    mostly([None], sorted(ODD), 4),
    mostly([1], [2], 6),
)


def test_any_requests(seed):
    taken = []

    async def story(peer, is_stamping, form, reads, change):
        shop = await Shop(peer, is_stamping=is_stamping, form=form).open()
        seen = []
        for read in reads:
            frames = [shop.signed(name, code, topic, **ODD.get(odd, {})) * times for name, code, topic, odd, times in read]
            seen.append(await peer.ask(b"".join(frames), WAIT_S))
            if change and len(seen) == 2:
                await CHANGES[change](shop)
        return seen

    @hypothesis.seed(seed)
    @given(
        st.sampled_from(SETTINGS),
        st.booleans(),
        st.sampled_from(FORMS),
        st.lists(st.lists(REQUESTS, min_size=3, max_size=8), min_size=3, max_size=3),
        st.none() | st.sampled_from(sorted(CHANGES)),
    )
    def check(config, is_stamping, form, reads, change):
        is_stamping |= "signature_nonce_required" in config
        taken.append(same_on_both(SECURED | config, story, is_stamping, form, reads, change)[1])

    check()
    assert sum(taken) > len(taken), "the requests hardly reach the kernel"


@pytest.mark.parametrize("config", SETTINGS[:3], ids=str)
@pytest.mark.parametrize("is_stamping", [False, True])
def test_each_odd_request_behind_a_clearance(config, is_stamping):
    async def story(peer):
        shop = await Shop(peer, is_stamping=True).open()
        seen = {}
        for name, odd in ODD.items():
            for code in SEND, OLD_SEND, PULL:
                await shop.connect()
                shop.is_stamping = True
                cleared = [shop.signed(code=code) for _ in range(3)]
                shop.is_stamping = is_stamping
                seen[name, code] = await shop.ask(*cleared, shop.signed(code=code, **odd))
        return seen

    seen, taken = same_on_both(SECURED | config, story)
    assert seen["a wrong password", SEND] == seen["a stamp for another code", PULL] == [0, 0, 0, DENIED]
    assert taken >= 3 * len(ODD)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("is_stamping", [False, True])
def test_python_checks_only_the_first_send(form, is_stamping):
    async def story(peer):
        shop = await Shop(peer, is_stamping=is_stamping, form=form).open()
        return await shop.ask(*[shop.signed(**ODD["wide characters"]) for _ in range(9)])

    assert same_on_both(SECURED, story) == ([0] * 9, 8)


def test_a_stamp_is_used_once_whichever_path_takes_it():
    async def story(peer):
        shop = await Shop(peer, is_stamping=True).open()
        first, second, overtaken, fourth, fifth = (shop.signed() for _ in range(5))
        return [await shop.ask(*read) for read in ([first, second, second], [fourth, fifth], [fifth], [overtaken])]

    seen, taken = same_on_both(SECURED, story)
    assert (sorted(seen[0]), seen[1:], taken) == ([0, 0, DENIED], [[0, 0], [DENIED], [DENIED]], 2)


def test_a_stamp_may_have_any_number():
    async def story(peer):
        shop = await Shop(peer, is_stamping=True).open()
        return await shop.ask(shop.signed(), shop.signed(number=2**70), shop.signed(number=2**70 + 1), shop.signed(number=2**62))

    assert same_on_both(SECURED, story) == ([0, 0, 0, DENIED], 0)


def test_a_send_that_the_kernel_has_checked_and_left_keeps_its_stamp():
    """The window against duplicates leaves a second try to Python, after the check of its signature."""

    async def story(peer):
        shop = await Shop(peer, is_stamping=True).open()
        return await shop.ask(shop.signed(), *[shop.signed(more={"i": ordinary(77)}) for _ in range(2)], shop.signed())

    assert same_on_both(SECURED | {"duplicate_window_keys": 100}, story) == ([0] * 4, 2)


def test_a_field_that_comes_twice_is_left_to_python():
    async def story(peer):
        shop = await Shop(peer, is_stamping=False).open()
        cleared = [shop.signed(), shop.signed()]
        # The signed text has both values, and the last one names the topic.
        return await shop.ask(*cleared, shop.signed(more={"bb": "U"}).replace(b'"bb":', b' "b":'))

    assert same_on_both(SECURED, story) == ([0, 0, DENIED], 1)


@pytest.mark.parametrize("change", CHANGES)
def test_a_clearance_ends_with_the_right(change):
    async def story(peer):
        shop = await Shop(peer, is_stamping=False).open()
        before = await shop.ask(shop.signed(), shop.signed())
        assert (await CHANGES[change](shop)).code == 0
        return before + await shop.ask(shop.signed())

    assert same_on_both(SECURED, story) == ([0, 0, DENIED], 1)


@pytest.mark.parametrize(("name", "more"), [("shop", {}), ("root", {SENDER: "shop"})])
def test_a_new_limit_counts_the_sends_that_had_a_clearance(name, more):
    async def story(peer):
        shop = await Shop(peer, is_stamping=False).open()
        await shop.ask(shop.signed(name, more=more), shop.signed(name, more=more))
        peer.lab.broker.users.limit_sends("shop", 1)
        return await shop.ask(shop.signed("root"), *[shop.signed(name, more=more) for _ in range(5)])

    seen, _ = same_on_both(SECURED, story)
    assert seen[-1] == ResponseCode.FLOW_CONTROL


def test_a_clearance_holds_only_on_its_connection():
    """Otherwise a new connection could guess passwords without a delay, and a right for one address would hold at another."""

    async def story(peer):
        shop = await Shop(peer, is_stamping=False).open()
        await shop.ask(shop.signed(), shop.signed())
        await shop.connect()
        return await shop.ask(shop.signed())

    assert same_on_both(SECURED, story) == ([0], 1)


@pytest.mark.parametrize("limits", [{"OF_A_CONNECTION_MAX": 1}, {"OF_A_PORT_MAX": 0, "AT_A_FULL_PORT": 1}], ids=str)
def test_at_a_limit_a_connection_gives_up_its_oldest_clearance(limits, monkeypatch):
    for name, value in limits.items():
        monkeypatch.setattr(clearances, name, value)

    async def story(peer):
        shop = await Shop(peer, is_stamping=False).open()
        return await shop.ask(shop.signed("root", topic="U"), shop.signed("root", topic="T"))

    assert same_on_both(SECURED, story) == ([0, 0], 1)


def test_a_closed_connection_leaves_its_room_to_others(monkeypatch):
    monkeypatch.setattr(clearances, "OF_A_PORT_MAX", 1)
    monkeypatch.setattr(clearances, "AT_A_FULL_PORT", 0)

    async def story(peer):
        shop = await Shop(peer, is_stamping=False).open()
        await peer.stream.aclose()
        await shop.connect()
        return await shop.ask(shop.signed(), shop.signed())

    assert same_on_both(SECURED, story) == ([0, 0], 1)


def test_both_passwords_pass_until_the_old_one_is_dropped():
    async def story(peer):
        shop = await Shop(peer, is_stamping=False).open()
        users = peer.lab.broker.users
        old = user("shop").secret_key
        users.save(users.get("shop"), b"newer", old.encode())
        during = await shop.ask(*[shop.signed(password=password) for password in ("newer", "newer", old, old)])
        users.save(users.get("shop"), b"newer")
        return during, await shop.ask(shop.signed(password="newer"), shop.signed(password=old))

    assert same_on_both(SECURED, story) == (([0] * 4, [0, DENIED]), 2)


def test_a_request_that_has_waited_leaves_no_clearance_for_a_replaced_password(monkeypatch):
    def wait_once(port, conn, command):
        if command.code != SEND or command.ext["AccessKey"] != "shop" or port.broker.users.account("shop").secret == b"newer":
            return handle(port, conn, command)
        port.broker.users.save(port.broker.users.get("shop"), b"newer")
        raise WouldBlock(trio.lowlevel.checkpoint)

    async def story(peer):
        shop = await Shop(peer, is_stamping=False).open()
        return await shop.ask(shop.signed(), shop.signed())

    handle = MainPort.handle
    monkeypatch.setattr(MainPort, "handle", wait_once)
    assert same_on_both(SECURED, story) == ([0, DENIED], 0)


def test_pulls_that_only_lack_a_clearance_do_not_switch_the_kernel_off():
    """After a change of any user, each topic of a busy consumer has one such pull."""

    async def story(peer):
        shop = await Shop(peer, is_stamping=False).open()
        firsts = [shop.signed("root", PULL, more={"consumerGroup": f"g{number}"}) for number in range(runs.MISSES_MAX)]
        await shop.ask(*firsts, shop.signed("root", PULL, more={"consumerGroup": "g0"}))
        return [conn.state_of(runs.Misses).count for conn in peer.lab.broker.guard.sessions]

    (misses, *_), _ = on_both_paths(served, SECURED, story)[0]
    assert max(misses) <= 1

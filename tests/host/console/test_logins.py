"""Logins at the console: who needs one, how it is checked, when it ends, and guesses. The time is simulated."""

import logging
from collections import Counter
from contextlib import suppress
from unittest.mock import patch

import pytest
import trio
import trio.testing
from starlette.exceptions import HTTPException
from starlette.responses import Response

import trmq.testing
from host.console.rig import ACCESS, ROOT
from host.console.simulated import REQUIRED, SAMPLED_S, running
from trmq.broker.service import Broker
from trmq.common.guesses import CHECK_DELAY_S, REFUSAL_DELAY_MAX_S
from trmq.config import load_broker
from trmq.console.api import NO_USERS
from trmq.console.logins import ADDRESS_ATTEMPTS_MAX, ATTEMPTS_MAX, LOGIN_S, LOGINS_MAX, RECHECK_S, Logins
from trmq.console.password_check import PasswordCheck, Result, Verdict
from trmq.console.picture import LOST_MS
from trmq.wire.codes import RequestCode

pytestmark = pytest.mark.slow


def white_list(codes):
    return {"authenticationWhitelist": codes, "authorizationWhitelist": codes}


def warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


# --- who needs a login


@pytest.mark.parametrize("token", ["", "guessed"])
async def test_each_route_but_those_of_the_login_form_needs_a_login(autojump_clock, token):
    async with running() as console:
        routes = [route for route in console.app.routes if not isinstance(route.endpoint, Response)]  # those are the static files
        answers = {route.path: await console.request(min(route.methods), route.path, token) for route in routes}
    assert answers.pop("/api/session") == (200, {"login_required": True, "user": None})
    assert answers.pop("/api/login")[0] == 400
    assert "/api/overview" in answers
    assert {path for path, (status, _) in answers.items() if status != 401} == set()


@pytest.mark.parametrize("own_user", [None, trmq.Credentials("root", "old"), trmq.Credentials("app", "s3cret")])
async def test_a_console_that_may_not_read_the_configuration_requires_the_login_too(autojump_clock, own_user):
    async with running(own_user=own_user) as console:
        assert await console.status("topics") == 401
    async with running(ACCESS, own_user=own_user) as console:
        assert await console.status("topics") == 200


async def test_the_login_stays_required_when_the_console_has_forgotten_all_brokers(autojump_clock):
    async with running() as console:
        console.watcher.picture.take(console.watcher.sampled["brokers"].ms + LOST_MS, [], [])
        assert console.watcher.picture.is_blank
        assert await console.status("overview") == 401


async def test_nothing_is_read_from_the_brokers_until_one_has_told_whether_a_login_is_required(autojump_clock):
    async def no_reports(mq, infos):
        return []

    with patch("trmq.console.watcher.ask_all", no_reports):
        async with running() as console:
            assert (await console.request("GET", "/api/topics"))[1]["topics"] == []
            assert await console.status("topic?name=orders") == 503


async def test_a_required_login_at_brokers_without_users_gets_a_sentence(autojump_clock, caplog):
    async with running({}, require_login=True) as console:
        caplog.clear()
        await console.api.warn_if_nobody_can_log_in()
        assert warnings(caplog) == [NO_USERS]
        assert await console.attempt() == (409, {"error": NO_USERS})
        assert await console.status("overview") == 401


# --- the check of a password


@pytest.mark.parametrize("keys", [{}, white_list("26"), {"adminListenPort": 10999}], ids=["usual", "white list", "admin port"])
async def test_a_correct_login_and_its_later_checks_cause_no_warning(autojump_clock, caplog, keys):
    async with running(REQUIRED | keys, groups=2) as console:
        caplog.clear()
        token = await console.log_in()
        await trio.sleep(RECHECK_S)
        assert await console.status("overview", token) == 200
        assert await console.refusals() == 0
        assert warnings(caplog) == []
        assert (await console.attempt(password="wrong"))[0] == 401


async def test_a_group_that_awaits_its_users_is_not_asked(autojump_clock):
    async with running() as console, trio.open_nursery() as nursery:
        token = await console.log_in()
        cluster_name = (await console.mq.admin.cluster())[0].cluster
        keys = REQUIRED | {"brokerName": "0", "brokerIP1": "127.0.2.1", "awaitUsersOf": "a"}  # its name sorts first
        keys |= {"namesrvAddr": console.cluster.namesrv, "brokerClusterName": cluster_name}
        await nursery.start(Broker(console.cluster.world.host("new", "127.0.2.1"), load_broker(flags=keys).config).run)
        await trio.sleep(SAMPLED_S)
        assert [group["broker"] for group in console.watcher.picture.groups] == ["0", "a"]
        await console.log_in()
        assert await console.refusals() == 0

        for name in console.cluster.brokers:
            await console.cluster.kill(name)
        await trio.sleep(RECHECK_S)
        assert await console.status("overview", token) == 200
        nursery.cancel_scope.cancel()


async def test_a_user_of_only_one_broker_group_logs_in_and_is_checked_again_there(autojump_clock):
    async with running(groups=2) as console:
        await console.mq._instance.ask(console.cluster.address("a-0"), RequestCode.AUTH_DELETE_USER, {"username": "app"})
        token = await console.log_in()
        before = await console.refusals()
        await trio.sleep(RECHECK_S)
        assert await console.status("overview", token) == 200
        assert await console.refusals() == before


@pytest.mark.parametrize("own_user", [ROOT, None], ids=["configuration is known", "configuration is unknown"])
async def test_a_broker_that_accepts_any_password_gives_no_login(autojump_clock, own_user):
    async with running(REQUIRED | white_list("26,35"), own_user=own_user) as console:
        status, answer = await console.attempt(password="wrong")
    assert status == 400
    assert "whitelist" in answer["error"]


async def test_with_the_usual_request_on_the_white_list_another_one_checks_the_password(autojump_clock):
    async with running(REQUIRED | white_list("35")) as console:
        assert (await console.attempt(password="wrong"))[0] == 401
        await console.log_in()


async def test_a_broker_that_has_stopped_checking_since_the_last_sample_gives_no_login(autojump_clock):
    async with running(REQUIRED | white_list("35"), slaves=0, role="async_master") as console:
        ((report,),) = console.watcher.picture.answering
        report.config["authenticationWhitelist"] = ""
        assert (await console.attempt(password="wrong"))[0] == 400


async def test_a_login_works_without_a_master_and_says_when_no_broker_is_left(autojump_clock):
    async with running(mode="raft") as console:
        cluster = console.cluster
        master = await cluster.master()
        first, last = (name for name in cluster.brokers if name != master)
        await cluster.kill(master)
        await cluster.kill(first)
        await console.log_in()  # the watcher still takes the master for alive
        await trio.sleep(SAMPLED_S)
        await console.log_in()

        await cluster.kill(last)
        status, answer = await console.attempt()
        assert status == 503
        assert "127." not in answer["error"]


# --- the end of a login


@pytest.mark.parametrize("change", ["delete", "disable", "password"])
async def test_a_login_ends_soon_after_its_user_has_changed(autojump_clock, change):
    async with running() as console:
        token = await console.log_in()
        access = console.mq.admin.access
        if change == "delete":
            await access.delete_user("app")
        elif change == "disable":
            await access.update_user("app", enabled=False)
        else:
            await access.update_user("app", password="another")
        await trio.sleep(RECHECK_S)
        assert await console.status("overview", token) == 401


async def test_a_login_outlasts_an_outage_of_all_brokers(autojump_clock):
    async with running() as console:
        token = await console.log_in()
        for name in console.cluster.brokers:
            await console.cluster.kill(name)
        await trio.sleep(2 * RECHECK_S)
        assert await console.status("overview", token) == 200


async def test_requests_at_the_same_time_share_one_check_and_all_wait_for_it(autojump_clock):
    async def request():
        statuses.append(await console.status("overview", token))

    async with running() as console:
        token = await console.log_in()
        for expected in 200, 401:
            statuses = []
            await trio.sleep(RECHECK_S)
            with patch.object(PasswordCheck, "run", autospec=True, side_effect=PasswordCheck.run) as checks:
                async with trio.open_nursery() as nursery:
                    for _ in range(5):
                        nursery.start_soon(request)
            assert checks.call_count == 1
            assert statuses == [expected] * 5
            await console.mq.admin.access.update_user("app", password="another")


async def test_logins_are_limited_in_number_and_in_time(mock_clock):
    logins = Logins(None)
    tokens = [logins.begin(ROOT, None) for _ in range(LOGINS_MAX + 1)]
    assert [logins.user(token) for token in tokens[:2]] == [None, ROOT]
    mock_clock.jump(LOGIN_S)
    assert logins.user(tokens[-1]) is None


# --- guesses


async def guess(console, statuses):
    while True:
        status, _ = await console.attempt(password="wrong")
        statuses[status] += 1
        await trio.sleep(0.5 if status == 429 else 0.001)


async def test_a_correct_login_is_prompt_beside_wrong_ones_from_its_address(autojump_clock):
    statuses = Counter()
    async with running() as console, trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(guess, console, statuses)
        await trio.sleep(10)
        with trio.fail_after(0.1):
            await console.log_in()
        nursery.cancel_scope.cancel()
    assert set(statuses) == {401}


async def test_a_flood_of_guesses_is_bounded_and_does_not_hinder_a_user_who_is_logged_in(autojump_clock):
    statuses = Counter()
    async with running() as console, trio.open_nursery() as nursery:
        token = await console.log_in(ROOT.access_key, ROOT.secret_key)
        await trio.sleep(RECHECK_S)
        for _ in range(ADDRESS_ATTEMPTS_MAX + 20):
            nursery.start_soon(guess, console, statuses)
        await trio.sleep(1)
        with trio.fail_after(CHECK_DELAY_S + 0.2):  # the broker delays the login's new check
            assert await console.status("overview", token) == 200
        with trio.fail_after(CHECK_DELAY_S + 0.2):
            assert (await console.request("POST", "/api/send", token, {"topic": "orders", "body": "x"}))[0] == 200
        nursery.cancel_scope.cancel()
    assert statuses[429] > 0


class PromptRefusals:
    """Stands for Apache's brokers, which delay nothing."""

    async def run(self, user):
        return Result(Verdict.ACCEPTED if user == ROOT else Verdict.REFUSED)


async def test_the_console_itself_delays_only_the_address_that_guesses(autojump_clock):
    async def seconds_of(user, ip):
        began = trio.current_time()
        with suppress(HTTPException):
            await logins.log_in(user, ip)
        return trio.current_time() - began

    logins = Logins(PromptRefusals())
    wrong = trmq.Credentials("root", "wrong")
    async with trio.open_nursery() as nursery:
        for _ in range(ADDRESS_ATTEMPTS_MAX - 8):
            nursery.start_soon(seconds_of, wrong, "127.0.0.9")
        await trio.testing.wait_all_tasks_blocked()
        assert await seconds_of(wrong, "127.0.0.8") == 0
        assert await seconds_of(ROOT, "127.0.0.9") == pytest.approx(CHECK_DELAY_S)
        assert await seconds_of(wrong, "127.0.0.9") > REFUSAL_DELAY_MAX_S / 2


async def test_a_flood_from_one_address_leaves_places_for_others_and_all_floods_are_bounded(autojump_clock):
    class SilentBrokers:
        async def run(self, user):
            checked[user.access_key] += 1
            await trio.sleep_forever()

    async def attempt(ip):
        with suppress(HTTPException):
            await logins.log_in(trmq.Credentials(ip, "wrong"), ip)

    checked = Counter()
    logins = Logins(SilentBrokers())
    async with trio.open_nursery() as nursery:
        for ip in "127.0.0.8", "127.0.0.9":
            for _ in range(ATTEMPTS_MAX):
                nursery.start_soon(attempt, ip)
            await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert checked == {"127.0.0.8": ADDRESS_ATTEMPTS_MAX, "127.0.0.9": ATTEMPTS_MAX - ADDRESS_ATTEMPTS_MAX}

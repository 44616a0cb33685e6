"""`PasswordCheck`: asks the brokers whether they accept a user and a password.

The protocol has no login, so the console signs a request with the password. A broker also serves a request that it has not checked, such
as one on its white list. So an acceptance counts only with a proof that the broker checks this request:

* The configuration of a trmq broker is that proof. The request is one that every user may send, so a correct login causes no warning.
* Apache's broker, and one whose configuration the console cannot read, must refuse a wrong password.

The brokers are asked one after the other. So a check needs only one connection, and a correct password usually reaches only one broker.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from enum import Enum, auto
from typing import NamedTuple

from trmq.client import Client
from trmq.client.internals import Internals
from trmq.cluster_ops.survey.reports import BrokerReport, is_denial, release
from trmq.config.fields import parse_codes
from trmq.credentials import Credentials
from trmq.errors import TrmqError
from trmq.wire.bodies import decode_body
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.signature import AWAITS_USERS
from trmq.wire.visible_names import ALL_NAMES, VisibleNames

from .picture import has_access_control
from .watcher import Watcher

logger = logging.getLogger("trmq.console")

ANSWER_S = 5.0
"""Well above a broker's delays of a guess. Otherwise a late refusal would look like an outage, and a deleted user would stay logged in."""
Connect = Callable[..., AbstractAsyncContextManager[Client]]


class Verdict(Enum):
    """What a check has found out about a password."""

    ACCEPTED = auto()
    REFUSED = auto()
    UNCHECKED = auto()
    """The broker accepts any password."""
    NO_ANSWER = auto()


class Result(NamedTuple):
    """The result of a check at all brokers."""

    verdict: Verdict
    accepted_by: str | None = None
    """The broker's address."""
    names: VisibleNames = ALL_NAMES
    """The topics and consumer groups that this broker lets the user see."""


class PasswordCheck:
    """Checks passwords at the brokers that `watcher` has found. `connect(credentials=...)` opens a client."""

    def __init__(self, watcher: Watcher, connect: Connect) -> None:
        self._watcher = watcher
        self._connect = connect

    async def run(self, user: Credentials, accepted_by: str | None = None) -> Result:
        """Check the password. Each broker group has its own users, and one group's acceptance is enough.

        `accepted_by` is from the former check of the same login. That broker's group is asked first."""
        verdicts = set()
        for members in self._groups(accepted_by):
            # The master comes first, if it has answered: `Picture.answering` has that order.
            for report in members:
                verdict = await self._ask(report, user, is_proved=report.info.address == accepted_by)
                if verdict is Verdict.ACCEPTED:
                    if (names := await self._visible_names(report, user)) is not None:
                        return Result(verdict, report.info.address, names)
                    verdict = Verdict.NO_ANSWER
                verdicts.add(verdict)
                # Ask no other broker of this group: a slave that lags could still accept a former password.
                if verdict is Verdict.REFUSED:
                    break
        if Verdict.REFUSED in verdicts:
            return Result(Verdict.REFUSED)
        return Result(Verdict.UNCHECKED if Verdict.UNCHECKED in verdicts else Verdict.NO_ANSWER)

    def _groups(self, accepted_by: str | None) -> list[list[BrokerReport]]:
        """Return the brokers with access control, by broker group, in the order in which to ask them.

        A new group that still waits for its table of users is left out, because it would refuse every user.
        """
        groups = [
            [report for report in members if has_access_control(report)]
            for members in self._watcher.picture.answering
            if not any(AWAITS_USERS in report.runtime for report in members)
        ]

        def rank(members: list[BrokerReport]) -> tuple[bool, bool, bool]:
            has_accepted = any(report.info.address == accepted_by for report in members)
            # A trmq broker needs no probe with a wrong password, so a correct login causes no warning there.
            is_quiet = any(_is_known_as_trmq(report) for report in members)
            has_master = any(report.info.broker_id == 0 for report in members)  # only a master tells that its group awaits users
            return has_accepted, is_quiet, has_master

        return sorted(groups, key=rank, reverse=True)

    async def _ask(self, report: BrokerReport, user: Credentials, *, is_proved: bool) -> Verdict:
        """Check the password at one broker. With `is_proved`, that broker has accepted the same login before."""
        address = report.info.address
        try:
            if _is_known_as_trmq(report):
                return await self._ask_by_config(address, report.config, user)
            return await self._ask_with_probe(address, user, is_proved=is_proved)
        except TrmqError as error:
            logger.debug("%s cannot check a password: %s", address, error)
            return Verdict.NO_ANSWER

    async def _visible_names(self, report: BrokerReport, user: Credentials) -> VisibleNames | None:
        """Ask a broker which names the user may see. None without an answer. Apache's broker cannot tell, so its users see all."""
        address = report.info.address
        try:
            async with self._connect(credentials=user) as mq:
                answer = await Internals(mq.admin).remoting.request(address, RequestCode.TRMQ_GET_VISIBLE_NAMES, timeout=ANSWER_S)
            if answer.code == ResponseCode.SUCCESS:
                return decode_body(answer.body, VisibleNames)
        except TrmqError as error:
            logger.debug("%s cannot tell a user's topics and groups: %s", address, error)
            return None
        is_apache = bool(report.runtime) and not _is_known_as_trmq(report)
        return ALL_NAMES if is_apache or answer.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED else None

    async def _ask_by_config(self, address: str, config: Mapping[str, str], user: Credentials) -> Verdict:
        """Check the password at a trmq broker, with a request whose signature it checks according to `config`."""
        code = _checked_request(config)
        if code is None:
            return Verdict.UNCHECKED
        if not await self._accepts(address, code, user):
            return Verdict.REFUSED
        # The broker may have restarted with another configuration since the last sample.
        current = await self._watcher.mq.admin.broker_config(address)
        return Verdict.ACCEPTED if _checked_request(current) == code else Verdict.UNCHECKED

    async def _ask_with_probe(self, address: str, user: Credentials, *, is_proved: bool) -> Verdict:
        """Try the password, and then a wrong one: a broker that accepts both checks nothing.

        With `is_proved`, this broker has accepted the same login at the former check. The wrong password is then not tried again.
        """
        code = RequestCode.GET_BROKER_CONFIG
        if not await self._accepts(address, code, user):
            return Verdict.REFUSED
        wrong = Credentials(user.access_key, secrets.token_hex())
        if not is_proved and await self._accepts(address, code, wrong):
            return Verdict.UNCHECKED
        return Verdict.ACCEPTED

    async def _accepts(self, address: str, code: RequestCode, user: Credentials) -> bool:
        """Whether the request passes the broker's authentication. Raises `TrmqError` if the broker does not tell."""
        fields = {"clientID": "console"} if code == RequestCode.UNREGISTER_CLIENT else {}
        async with self._connect(credentials=user) as mq:
            try:
                await Internals(mq.admin).ask(address, code, fields, timeout=ANSWER_S)
            except TrmqError as error:
                if not is_denial(error):
                    raise
                # A broker, trmq's or Apache's, speaks of a missing right only after it has checked the signature.
                return f"User:{user.access_key} has no permission" in str(error)
        return True


def _is_known_as_trmq(report: BrokerReport) -> bool:
    """False also for a broker that has refused the console's own user."""
    return release(report.runtime).startswith("trmq")


def _checked_request(config: Mapping[str, str]) -> RequestCode | None:
    """A request that changes nothing, and whose signature a trmq broker with this configuration checks. None if there is none."""
    if config.get("authenticationEnabled") != "true":
        return None
    unsigned = parse_codes(config.get("authenticationWhitelist", ""))
    admin_only = parse_codes(config.get("adminRequests", ""))
    if RequestCode.UNREGISTER_CLIENT not in unsigned | admin_only:
        return RequestCode.UNREGISTER_CLIENT  # each user may send it, also to a slave; without a group it does nothing
    if RequestCode.GET_BROKER_CONFIG not in unsigned:
        return RequestCode.GET_BROKER_CONFIG
    return None

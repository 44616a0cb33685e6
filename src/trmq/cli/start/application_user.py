"""A new cluster's masters create the user of initApplicationUser, once.

That it is done is a setting of the broker group, which each later master and each replaced machine has. So nothing undoes a later change of
the user, or its deletion. Only the first group takes the password from the file. The others copy its user, which may have changed.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

import trio

from trmq.broker.membership.naming.new_group import ask_older_group, older_users
from trmq.broker.service import Broker
from trmq.broker.services.access.policy import Entry
from trmq.broker.services.access.users import User
from trmq.config.updates import PATH, read_updates
from trmq.credentials import Credentials
from trmq.wire.codes import RequestCode

logger = logging.getLogger("trmq.cli")

RIGHTS = Entry("Topic:*", ("Get", "Pub", "Sub"), allows=True), Entry("Group:*", ("Get", "Sub"), allows=True)
AGAIN_S = 0.1
DONE = "initApplicationGroups"


async def create_application_user(broker: Broker, takes_changes: Callable[[], bool]) -> None:
    """Create the applications' user whenever this broker is the master, until its broker group has noted that as done.

    Any master may die or hand over meanwhile, so each voter runs this.
    """
    user = broker.config.application_user
    while user is not None and broker.config.init_application_groups and not broker.updates.was_set(DONE):
        round_number = broker.rounds.serving
        wanted = await _wanted(broker, user) if takes_changes() else None
        if wanted is not None and broker.rounds.serving == round_number and takes_changes():
            model, passwords = wanted
            if (present := broker.users.get(user.access_key)) is not None:  # its record may have been lost with an earlier role
                broker.users.put(user.access_key, present)
            elif passwords:
                broker.users.save(model, *passwords)
                logger.info("created the user %s for the applications", user.access_key)
            with trio.move_on_after(broker.config.slave_timeout / 1000):  # the round may end without an answer
                if await broker.latest_changes.commit() is None and broker.rounds.serving == round_number and takes_changes():
                    broker.updates.set_for_group({DONE: "0"})
        await trio.sleep(AGAIN_S)


async def _wanted(broker: Broker, user: Credentials) -> tuple[User, tuple[bytes, ...]] | None:
    """Return the user to create, with its passwords. A further broker group takes both from the first group.

    There are no passwords if the first group has deleted the user. The result is None until that group has had its turn.
    """
    first = User(user.access_key, entries=RIGHTS)
    if broker.config.await_users_of in ("", broker.config.broker_name):
        return first, (user.secret_key.encode(),)
    settings = read_updates(await ask_older_group(broker.round, RequestCode.TRMQ_GET_TABLE, {"path": PATH}))
    if DONE not in settings or (older := await older_users(broker.round)) is None:
        return None
    return (first, ()) if (model := older.users.get(user.access_key)) is None else (model, broker.users.passwords_of(model))

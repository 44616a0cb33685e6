"""`Transport`: the connection, and the wait for messages. It never polls: a `Bell` wakes `drain_events` or Celery's event loop."""

from __future__ import annotations

import os
import time
from importlib.metadata import version
from typing import Any
from urllib.parse import urlsplit

from kombu.exceptions import ConnectionError as KombuConnectionError
from kombu.transport import virtual

import trmq

from .channel import Channel
from .security import secured
from .session import Session

PORT = 9876


class Transport(virtual.Transport):
    """`trmq://host:port/prefix` names a name server. Several URLs are separated by ";". README.md lists the transport options."""

    Channel = Channel
    default_port = PORT
    driver_type = driver_name = "trmq"
    implements = virtual.Transport.implements.extend(asynchronous=True, exchange_type=frozenset({"direct", "topic", "fanout"}))
    connection_errors = (KombuConnectionError, trmq.ConnectionLost, trmq.RequestTimeout, trmq.RouteNotFound, trmq.SendFailed)
    channel_errors = (*virtual.Transport.channel_errors, trmq.RemoteRefused)

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self._session: Session | None = None
        self._hub: Any = None
        self._turn = 0

    def driver_version(self) -> str:
        return version("trmq")

    # --- the connection

    @property
    def owns_session(self) -> bool:
        """False in a forked child, which has a copy of its parent's session and must leave it alone."""
        return self._session is not None and self._session.process_id == os.getpid()

    @property
    def session(self) -> Session:
        """A forked child gets its own connection."""
        if self._session is None or not self.owns_session:
            client, inherited = self.client, self._session
            places = [(client.hostname or "localhost", client.port), *((url.hostname, url.port) for url in map(urlsplit, client.alt))]
            namesrv = list(dict.fromkeys(f"{host}:{port or PORT}" for host, port in places))
            prefix = (client.virtual_host or "").strip("/") or "kombu"
            self._session = Session(namesrv, prefix, secured(client), self.channels)
            if inherited is not None:  # the declarations stay valid
                self._session.temporary, self._session.listeners = inherited.temporary, {queue: {} for queue in inherited.listeners}
                self._hub = None
                for channel in self.channels:
                    channel.forget()
        return self._session

    def establish_connection(self) -> Any:
        """Raises one of `connection_errors` if the cluster is down, so that kombu tries again."""
        self.session.bell.ring()
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        try:
            self.unregister_from_event_loop(connection, self._hub)
            for channel in list(self.channels):  # kombu would unlist it first, and the session would not see its unacked messages
                channel.close()
            super().close_connection(connection)
        finally:
            if self.owns_session:
                session, self._session = self.session, None
                session.close()

    # --- waiting for messages

    def _deliver_one(self) -> bool:
        self._turn += 1
        session, channels = self.session, list(self.channels)
        start = self._turn % max(1, len(channels))
        return any(channel.deliver_one(session) for channel in channels[start:] + channels[:start])

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Deliver one message. Raises `TimeoutError` (which is `socket.timeout`) if none comes in time."""
        deadline = None if timeout is None else time.monotonic() + timeout
        while not self._deliver_one():
            left = None if deadline is None else deadline - time.monotonic()
            if left is not None and left <= 0:
                raise TimeoutError
            self.session.bell.wait(left)

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        self._hub = loop
        loop.add_reader(self.session.bell.socket, self._on_bell)
        self.session.bell.ring()

    def unregister_from_event_loop(self, connection: Any, loop: Any) -> None:
        if self._hub is not None and self.owns_session:
            self._hub.remove(self.session.bell.socket)
        self._hub = None

    def _on_bell(self) -> None:
        bell = self.session.bell
        bell.wait(0)
        if self._deliver_one():
            bell.ring()  # another feed may have a message too

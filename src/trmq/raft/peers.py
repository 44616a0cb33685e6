"""`Peers`: carries Raft messages between the members of a group, as one-way requests of the remoting protocol.

Each member sends on its own connection to each other member. So the messages that arrive from a member say nothing about the
connection that leads to it. Only the answer to a *ping* on that connection does. `send` never waits: Raft repeats what is lost.

Each message names its sender's list of members. Members with different lists ignore each other, unless the log of one of them has changed
the list. Then the other may just be behind. These are the rules of controllers. For voters, `VoterPeers` compares views instead.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any

import msgspec
import trio

from trmq.credentials import Credentials
from trmq.errors import ConfigError, ConnectionLost, RemoteProtocolError, TrmqError
from trmq.host import Address, Host
from trmq.remoting import Connection, Limits, RemotingClient, Service, serve_remoting
from trmq.remoting.configured_users import ConfiguredUsers, OnlyUsers
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.controller import GetControllerMetadataResponse, RaftMessage

from .group import Group
from .messages import ElectionMessage, Message, Survey, SurveyAnswer

log = logging.getLogger("trmq.raft")

PING_SECONDS = 1.0
"""The pause between two pings, and the least time for an answer. Without an answer, the connection is replaced. After a partition, TCP may
take minutes to use the old one again, and as long to notice that a machine is gone."""
BACKLOG_MAX = 8
"""The most messages to one member that wait for its connection. Older ones are dropped."""
UNREAD_BYTES_MAX = 32 << 20
"""A connection with more unsent bytes is closed."""
COMPLAINTS_MAX = 32
"""The most different reasons for ignoring a peer that are logged."""
LIST_MAX = 2048
"""The most characters of a changed list of members."""


class Peers(Service):
    """The links of one member. `on_message` and `on_lost(member)` are called on the event loop, and must not wait.

    `serve` opens the member's own port. A server that has this port already calls `handle` and `closed` instead. `kind` is the union of
    the message types. The tasks run in `nursery` until that is cancelled. With `credentials`, each message is signed.
    A ping or a new connection may take the election timeout `election_s`, which an operator raises for slow links.
    `check` raises `ValueError` for a message whose content cannot be read.
    """

    def __init__(
        self,
        host: Host,
        nursery: trio.Nursery,
        group: Group,
        on_message: Callable[[Any], None],
        on_lost: Callable[[str], None],
        kind: Any = ElectionMessage,
        credentials: Credentials | None = None,
        election_s: float = 0.0,
        check: Callable[[Any], None] = lambda message: None,
    ) -> None:
        self._patience_s = max(PING_SECONDS, election_s)
        self._host = host
        self._nursery = nursery
        self._on_message = on_message
        self._on_lost = on_lost
        self._decode = msgspec.msgpack.Decoder(kind).decode
        self._check = check
        self.use(group, changed=False)
        self.undecided = False
        """The last change of the list may not be committed. A member that it removes can still be elected, and then undoes the change."""
        self.on_members_list: Callable[[str, str], None] = lambda member, peers: None
        """Gets the id and the list of a member whose message is accepted although its list differs. It may call `use`."""
        self._other_addresses: dict[str, Address] = {}
        """The addresses of peers that `group` lacks. A controller keeps at most one, which its log does not have yet. A voter keeps all
        addresses of its view."""
        limits = Limits(outbox_bytes_max=UNREAD_BYTES_MAX)
        self._client = RemotingClient(
            host, nursery, on_closed=self._link_closed, connect_timeout=self._patience_s, limits=limits, credentials=credentials
        )
        self._backlogs: dict[str, deque[bytes]] = {}
        """For each member that is being dialled: the encoded messages that wait for the connection."""
        self._pinged: set[Connection] = set()
        self._incoming: dict[str, Connection] = {}
        """For each member: the connection on which its last message has arrived. `closed` reports only the end of that one."""
        self._complaints: set[str] = set()

    def use(self, group: Group, *, changed: bool) -> None:
        """Use the list of `group`. With `changed`, it comes from the log, not from the configuration."""
        self._header = RaftMessage(group.name, group.peers, group.me, changed or None)
        self.group = group
        self._members = {address: member for member, address in group.addresses.items()}

    async def probe(self, wanted: Group, member: str) -> str | None:
        """Ask a new member whether it is ready to be added. Returns the reason for the operator if it is not.

        Returns None if the member answers at its address, has the list of `wanted`, and can vote.
        """
        address = wanted.addresses[member]
        try:
            answer = await self._client.request(address, RequestCode.CONTROLLER_GET_METADATA_INFO, timeout=self._patience_s)
            told = answer.header(GetControllerMetadataResponse)
            if (told.group, told.peers) == (wanted.name, wanted.metadata):
                if not told.awaited:
                    return None
                return f"{member} could not vote, because it has not heard from {told.awaited}: connect them, with the same version of trmq"
            problem = f"the server at that address has another {wanted.keys}Group or {wanted.keys}Peers"
        except TrmqError as error:
            problem = str(error)
        if address not in self._members:
            self._client.abandon(address)
        return (
            f"{wanted.me} does not reach {wanted.entry(member)} ({problem}): check the address, and start {member} with an empty data "
            f"directory and {wanted.keys}Peers={wanted.peers}"
        )

    async def serve(
        self, bind: str | None = None, *, only: Sequence[Credentials] = (), task_status: trio.TaskStatus[Address] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Listen on this member's port until cancelled: at the address `bind`, or else at the one in the peer list.

        With `only`, a message counts only if it is signed with one of these.
        """
        service: Service = OnlyUsers(self, ConfiguredUsers(self._host, only)) if only else self
        ip, port = self.group.addresses.get(self.group.me) or self._other_addresses[self.group.me]
        await serve_remoting(self._host, service, (bind or ip, port), key=f"{self.group.keys}Peers", task_status=task_status)

    # --- sending

    def send(self, messages: Iterable[Message]) -> None:
        """Hand the messages to the transport, or keep them until their connection is open."""
        for message in messages:
            member = message.to
            if (address := self.group.addresses.get(member) or self._other_addresses.get(member)) is None:
                continue  # the member has just been removed
            self._send(member, address, message)

    def _send(self, member: str, address: Address, message: Message) -> None:
        body = msgspec.msgpack.encode(message)
        if member in self._backlogs:
            self._backlogs[member].append(body)
        elif (conn := self._client.connected(address)) is not None:
            self._post(address, conn, body)
        else:
            self._backlogs[member] = deque([body], BACKLOG_MAX)
            self._nursery.start_soon(self._dial, member, address)

    def _post(self, address: Address, conn: Connection, body: bytes) -> None:
        """Send an encoded message at once. The first message on a connection also starts its pings."""
        conn.oneway(RequestCode.TRMQ_RAFT_MESSAGE, self._header, body)
        conn.flush_now()
        if conn not in self._pinged:
            self._pinged.add(conn)
            self._nursery.start_soon(self._keep_pinging, address, conn)

    async def _keep_pinging(self, address: Address, conn: Connection) -> None:
        """Ping the peer on `conn`. Give the connection up when a ping fails, or when no peer has this address any more.

        An idle connection, as between two followers, is pinged too: the next election needs it at once.

        Any answer counts. The ping is a `TRMQ_NONCE`, because each release answers that request without a line in its log.
        """
        with suppress(TrmqError):
            await trio.sleep(PING_SECONDS)
            while address in self._members or address in self._other_addresses.values():
                await conn.request(RequestCode.TRMQ_NONCE, timeout=self._patience_s)
                await trio.sleep(PING_SECONDS)
        self._pinged.remove(conn)
        if self._client.connected(address) is conn:
            self._client.abandon(address)

    async def _dial(self, member: str, address: Address) -> None:
        """Connect to a member, and send its backlog. If that fails, the backlog is dropped, and the next message dials again."""
        try:
            conn = await self._client.connection(address, timeout=self._patience_s)
            for body in self._backlogs[member]:
                self._post(address, conn, body)
        except ConnectionLost as error:
            log.debug("no connection to %s: %s", member, error)
        finally:
            del self._backlogs[member]

    def _link_closed(self, address: Address) -> None:
        if address in self._members:
            self._on_lost(self._members[address])

    # --- receiving: a `Service`

    def handle(self, conn: Connection, command: Command) -> None:
        """Decode and check a peer's message, and give it to `on_message`. A message that fails a check is dropped."""
        if command.code != RequestCode.TRMQ_RAFT_MESSAGE:
            remark = f"this port serves only the members in {self.group.keys}Peers: clients use listenPort"
            raise RemoteProtocolError(remark, ResponseCode.REQUEST_CODE_NOT_SUPPORTED)
        header = command.header(RaftMessage)
        try:
            message = self._decode(command.body)
            self._check(message)
        except (ValueError, RecursionError) as error:
            self._complain(conn, f"its message cannot be read ({error}): run the same version of trmq on all members")
            return
        if (message.sender, message.to) != (header.sender, self.group.me):
            self._complain(conn, f"its message is for {message.to[:100]}: correct the addresses in {self.group.keys}Peers")
            return
        if (problem := self._mismatch(header, message)) is not None:
            self._complain(conn, problem)
            return
        if header.sender in self.group.addresses:
            self._incoming[header.sender] = conn
            if header.peers != self._header.peers:
                self.on_members_list(header.sender, header.peers[:LIST_MAX])
        self._on_message(message)

    def _mismatch(self, header: RaftMessage, message: Message) -> str | None:
        """Compare the sender's group, list and id with this member's. Returns why the message is ignored, or None to accept it.

        An empty reason is not logged.
        """
        group = self.group
        keys = self.group.keys
        if header.group != group.name:
            return f"it has {keys}Group={header.group[:100]}, not {group.name}: give all members the same name"
        if header.peers != self._header.peers and header.sender != group.me:
            if self._admit(header, message):
                return None
            return f"it has {keys}Peers={header.peers[:500]}, not {group.peers}: give all members the same list"
        if header.sender == group.me or header.sender not in group.addresses:
            return f"it has {keys}SelfId={header.sender[:100]}: give each member its own id from the list"
        return None

    def _admit(self, header: RaftMessage, message: Message) -> bool:
        """Whether to accept a message from a peer with another list. If the peer is no member, this keeps its address for the answers.

        A new node makes its survey (see `election`) before it is added. Otherwise it would raise the majority while it cannot vote.
        """
        group = self.group
        sender = header.sender
        # This is the new node, and a member answers its survey. That member's list does not have this node yet.
        if isinstance(message, SurveyAnswer) and self._differs_only_in(header, group.me):
            return True
        # One of the two logs may lack a change of the list. The sender must still have the same address in both lists.
        if sender in group.addresses:
            return bool(header.changed or self._header.changed) and group.entry(sender) in header.peers[:LIST_MAX].split(";")
        is_new_node = isinstance(message, Survey) and self._differs_only_in(header, sender)
        # The sender is no member here. It may have been added by a change that this log lacks, or be a new node that makes its survey. Or
        # it was removed by a change that may still be undone.
        if header.changed or is_new_node or (self.undecided and not isinstance(message, Survey)):
            with suppress(ConfigError, KeyError):
                address = group.with_peers(header.peers[:LIST_MAX]).addresses[sender]
                self._other_addresses = {sender: address}
                return True
        return False

    def _differs_only_in(self, header: RaftMessage, member: str) -> bool:
        """Whether one of two controllers' lists is the other without `member`. Voters have views, and join in another way."""
        entries = set(header.peers[:LIST_MAX].split(";")) ^ set(self._header.peers.split(";"))
        return self._header.view is None and [entry.partition("-")[0] for entry in entries] == [member]

    def _complain(self, conn: Connection, problem: str) -> None:
        """Log why a peer is ignored, once for each reason."""
        if problem and problem not in self._complaints and len(self._complaints) < COMPLAINTS_MAX:
            self._complaints.add(problem)
            log.error("the peer at %s is ignored, because %s", conn.peer[0], problem)

    def closed(self, conn: Connection) -> None:
        for member in [member for member, newest in self._incoming.items() if newest is conn]:
            del self._incoming[member]
            self._on_lost(member)

    def opened(self, conn: Connection) -> None: ...

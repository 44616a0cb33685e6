"""A name server and brokers on 127.0.0.1 that store nothing. They record each request, and refuse some as Apache's brokers would.

Each topic gets a broker with a port of its own. A send whose body is a number gets that code, and one to a retry topic gets a timeout of
the slaves. In the topic `FAILING`, queue 0 has two messages that cannot be sent back, and the first query for queue 1 is refused.
"""

from __future__ import annotations

import json
import socket
import threading
from contextlib import ExitStack, suppress
from functools import partial
from socketserver import ThreadingTCPServer

from msgspec.structs import replace

from trmq.common.record import encode_record
from trmq.message import KEYS, READ, RETRY_PREFIX, UNIQ_KEY, WRITE, encode_host, encode_properties
from trmq.remoting import parse_address
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.client import ConsumerList
from trmq.wire.bodies.route import BrokerData, QueueData, TopicRouteData
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.frame import FrameDecoder

NAMES = ""
FAILING, SPREAD = "Failing", "Spread"
SPREAD_GROUPS = ["b", "c", "a"]
"""The broker groups of `SPREAD`, in the order of its route."""
REFUSED, UNANSWERED = "refused", "unanswered"
FAILING_KEYS = [REFUSED, UNANSWERED]
"""Each is a message's key, id and body, and says what its first send-back meets. Later ones are refused. Its place is its log offset."""
COMMITTED, END = 7, 9
"""The answer to the later queries for queue 1, and the end of that queue."""
SENDS = (RequestCode.SEND_MESSAGE, RequestCode.SEND_MESSAGE_V2)


class Listener(ThreadingTCPServer):
    daemon_threads = True


class Scripted(ExitStack):
    """A server is `NAMES`, or has the name of its broker group. That is the name of its topic, except for `SPREAD`."""

    def __init__(self) -> None:
        super().__init__()
        self.requests: list[tuple[str, Command]] = []
        self._addresses: dict[str, str] = {}
        self._lock = threading.RLock()
        self.name_server = self._address(NAMES)

    def got(self, server: str, *codes: int, **fields: object) -> list[Command]:
        """The requests with one of these codes and with these fields, oldest first."""
        with self._lock:
            found = [one for name, one in self.requests if name == server and one.code in codes]
        return [one for one in found if all(one.ext.get(name) == str(value) for name, value in fields.items())]

    def got_until_last_send(self, broker: str, *, at: str) -> list[Command]:
        """The requests that the server `at` got before `broker` got its last send."""
        last = max(place for place, (name, one) in enumerate(self.requests) if name == broker and one.code in SENDS)
        return [one for name, one in self.requests[:last] if name == at]

    def _address(self, server: str) -> str:
        if server not in self._addresses:
            listener = self.enter_context(Listener(("127.0.0.1", 0), partial(self._serve, server)))
            threading.Thread(target=listener.serve_forever, args=(0.1,), daemon=True).start()
            self.callback(listener.shutdown)
            self._addresses[server] = f"127.0.0.1:{listener.server_address[1]}"
        return self._addresses[server]

    def _serve(self, server: str, connection: socket.socket, *_: object) -> None:
        decoder = FrameDecoder()
        with suppress(OSError):
            while data := connection.recv(1 << 16):
                for request in decoder.feed(data):
                    request.keep()
                    with self._lock:
                        self.requests.append((server, request))
                        answer = self._answer(server, request)
                    if not request.is_oneway:
                        connection.sendall(answer)

    def _answer(self, server: str, request: Command) -> bytes:
        """Empty for silence."""
        respond = partial(encode_response, replace(request, language="OTHER"))  # else a refusal would get the form that is safe
        match request.code:
            case RequestCode.GET_ROUTEINFO_BY_TOPIC:
                return respond(ResponseCode.SUCCESS, body=self._route(request.ext["topic"]))
            case code if code in SENDS:
                status = ResponseCode.FLUSH_SLAVE_TIMEOUT if server.startswith(RETRY_PREFIX) else int(bytes(request.body))
                return respond(status, {"msgId": "0" * 32, "queueId": "0", "queueOffset": "0"})
            case RequestCode.GET_CONSUMER_LIST_BY_GROUP:
                members = {json.loads(bytes(one.body))["clientID"] for one in self.got(server, RequestCode.HEART_BEAT)}
                return respond(ResponseCode.SUCCESS, body=encode_body(ConsumerList(sorted(members))))
            case RequestCode.QUERY_CONSUMER_OFFSET if server == FAILING and request.ext["queueId"] == "1":
                is_first = len(self.got(server, request.code, queueId=1)) == 1
                return respond(ResponseCode.SYSTEM_ERROR) if is_first else respond(ResponseCode.SUCCESS, {"offset": str(COMMITTED)})
            case RequestCode.GET_MAX_OFFSET:
                return respond(ResponseCode.SUCCESS, {"offset": str(END)})
            case RequestCode.QUERY_CONSUMER_OFFSET:
                return respond(ResponseCode.SUCCESS, {"offset": "0"})
            case RequestCode.PULL_MESSAGE if (server, request.ext["queueId"], request.ext["queueOffset"]) == (FAILING, "0", "0"):
                fields = {"nextBeginOffset": "2", "minOffset": "0", "maxOffset": "2", "suggestWhichBrokerId": "0"}
                return respond(ResponseCode.SUCCESS, fields, body=b"".join(map(self._record, FAILING_KEYS)))
            case RequestCode.PULL_MESSAGE:
                return b""
            case RequestCode.CONSUMER_SEND_MSG_BACK:
                is_silent = self.send_backs(UNANSWERED) == [request]
                return b"" if is_silent else respond(ResponseCode.SYSTEM_ERROR)
        return respond(ResponseCode.SUCCESS)

    def send_backs(self, key: str) -> list[Command]:
        return self.got(FAILING, RequestCode.CONSUMER_SEND_MSG_BACK, offset=FAILING_KEYS.index(key))

    def _route(self, topic: str) -> bytes:
        groups = SPREAD_GROUPS if topic == SPREAD else [topic]
        queues = 2 if topic == FAILING else 1
        brokers = [BrokerData(name, {0: self._address(name)}, "C") for name in groups]
        return encode_body(TopicRouteData(brokers, [QueueData(name, queues, queues, READ | WRITE) for name in groups]), quoted_keys=True)

    def _record(self, key: str) -> bytes:
        offset, host = FAILING_KEYS.index(key), encode_host(parse_address(self._address(FAILING)))
        properties = encode_properties({KEYS: key, UNIQ_KEY: key})
        return encode_record(FAILING.encode(), 0, offset, offset, key.encode(), properties, 0, 0, 0, host, 0, host)

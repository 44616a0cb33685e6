"""Scripts for the ports that expect other servers: replication, votes and the controllers."""

from __future__ import annotations

import json
import random
from typing import Any, get_args

import msgspec

from fuzz.seeds.broker import ask, send, signed
from fuzz.seeds.examples import both_sizes, example, request
from fuzz.steps import Close, Connect, Json, MessagePack, Numbers, Raw, Request, Script, Wait
from trmq.controller.service import WITHOUT_BODY
from trmq.controller.state import BrokerGroup, Event, Member
from trmq.raft import entries
from trmq.raft.messages import ElectionMessage
from trmq.replica.epoch_transfer import HANDSHAKE, TRANSFER
from trmq.wire.codes import FLAG_ONEWAY
from trmq.wire.codes import RequestCode as Code
from trmq.wire.headers import controller as headers
from trmq.wire.headers.route import BrokerHeartbeat
from trmq_lab import bad_input


def malformed(port: bad_input.Port) -> list[Script]:
    steps = [Raw(data) for _, _, data in bad_input.samples(random.Random(0), port) if len(data) < 1000]
    return [steps[at : at + 8] for at in range(0, len(steps), 8)]


# --- replication


def hello(broker_id: int, *, learner: int = 0) -> Numbers:
    return Numbers([(4, HANDSHAKE), (2, 0), (2, learner), (8, broker_id)])


def report(offset: int | str) -> Numbers:
    return Numbers([(4, TRANSFER), (8, offset)])


def replication() -> list[Script]:
    """A slave gets its token at the client port, so some scripts begin there."""
    token = Numbers([(8, "${token}")])
    start = Numbers([(8, 0)])
    end = Numbers([(8, "${aEnd}")])
    join = ask(Code.TRMQ_JOIN, brokerId=2)
    compare = ask(Code.TRMQ_JOIN, whole=True, brokerId=3, maxOffset="${aEnd}", tailSize=10)
    join_elected = ask(Code.TRMQ_JOIN, brokerName="e", brokerId=2)
    status = ask(Code.GET_BROKER_HA_STATUS)
    return [
        [Connect("manual"), start, end, Connect("manual clients"), send(), status],
        [Connect("manual", piece_bytes=3, end="silence"), end, Wait(6000)],
        [Connect("manual", reads=False, end="reset"), start, Connect("manual clients"), send(body=b"${x*90000}")],
        [Connect("manual clients"), compare, join, Connect("manual"), token, start, end, Close(-1, "half")],
        [Connect("manual clients"), join, Connect("manual"), token, end, Connect("manual clients"), join, Connect("manual"), token, end],
        [Connect("elected"), hello(2), report(0), report("${eEnd}"), Connect("elected clients"), send(), status],
        [Connect("elected", piece_bytes=5, end="silence"), hello(3, learner=1), hello(3), report("${eEnd}"), Wait(6000)],
        [Connect("elected clients"), join_elected, Connect("elected"), token, hello(2), report(0), report("${eEnd}"), Wait(1000)],
        *malformed("slaves"),
        *([Connect("elected"), *script] for script in malformed("slaves")),
    ]


# --- Raft


def raft_message(kind: type, sender: str, receiver: str, header: dict[str, str], **members: Any) -> Request:
    body = example(kind) | {"sender": sender, "to": receiver, "term": "${term}"} | members
    if "for_term" in body:
        body["for_term"] = "${nextTerm}"
    fields = {"group": "${group}", "peers": "${peers}", "sender": sender} | header
    return Request(int(Code.TRMQ_RAFT_MESSAGE), fields, MessagePack(body), flag=FLAG_ONEWAY)


def raft_messages(kinds: Any, header: dict[str, str]) -> list[Script]:
    """Each kind of message in a member's name, to the leader and to a follower, and then each from an unknown node."""
    outsider = header | {"peers": "${peers};n3-10.7.0.5:40911", "changed": "true"}
    return [
        *([Connect("leader"), raft_message(kind, "${follower}", "${leader}", header)] for kind in get_args(kinds)),
        *([Connect("follower"), raft_message(kind, "${leader}", "${follower}", header)] for kind in get_args(kinds)),
        *([raft_message(kind, "n3", "${leader}", outsider)] for kind in get_args(kinds)),
        [Request(int(Code.TRMQ_NONCE)), Request(int(Code.GET_BROKER_RUNTIME_INFO))],
        *malformed("clients"),
    ]


def voters() -> list[Script]:
    ids = ["n0", "n1", "n2"]
    seats = {member: [0, 0, ["10.7.0.5", 40911]] for member in [*ids, "n3"]}
    roster = {"members": ids, "founders": ids, "term": 0, "version": 0, "goal": [], "retired": []}
    view = json.dumps({"roster": roster, "seats": seats, "founded": True, "listed": ids, "edited": False, "unknown": "x"})
    kind = get_args(ElectionMessage)[0]
    changes = Code.TRMQ_CHANGE_VOTERS, Code.TRMQ_SWITCH_VOTERS, Code.TRMQ_FORCE_VOTERS, Code.TRMQ_TRANSFER_MASTER
    return [
        *([Connect("clients"), ask(code, peers="${peers}", voters="n0,n1,n2"), ask(Code.TRMQ_GET_SITE_STATE)] for code in changes),
        *raft_messages(ElectionMessage, {"view": "${view}"}),
        *([raft_message(kind, sender, "${leader}", header)] for sender in ("${follower}", "n3") for header in ({"view": view}, {})),
    ]


def voters_with_users() -> list[Script]:
    """Only the brokers' secret opens the ports of Raft and of replication, and the peer does not know it."""
    copying = [Connect("clients"), ask(Code.TRMQ_JOIN, brokerId=9), Connect("replication"), Numbers([(8, "${token}")]), hello(9), report(0)]
    return with_wrong_signatures([*voters(), copying, [Connect("replication"), hello(9), report(0)]])


def controllers() -> list[Script]:
    def broker(code: Code, header: type, broker_id: int, **fields: Any) -> Request:
        return request(code, header, whole=True, brokerId=broker_id, **fields)

    def arrival(broker_id: int) -> Script:
        return [
            broker(Code.CONTROLLER_APPLY_BROKER_ID, headers.ApplyBrokerId, broker_id, appliedBrokerId=broker_id),
            broker(Code.CONTROLLER_REGISTER_BROKER, headers.RegisterToController, broker_id, brokerAddress=f"10.7.0.5:{broker_id}"),
            broker(Code.BROKER_HEARTBEAT, BrokerHeartbeat, broker_id, brokerAddr=f"10.7.0.5:{broker_id}", trmqKeepsSet=True),
        ]

    elected = [*arrival(1), *arrival(2), request(Code.CONTROLLER_ELECT_MASTER, clusterName="C", brokerName="a", brokerId=1)]
    wanted = Json({"syncStateSet": [1, 2], "syncStateSetEpoch": "${syncStateSetEpoch}"})
    master = {"masterBrokerId": "${masterBrokerId}", "masterEpoch": "${masterEpoch}"}
    alter = request(Code.CONTROLLER_ALTER_SYNC_STATE_SET, headers.AlterSyncStateSet, wanted, **master)
    clean = request(Code.CLEAN_BROKER_DATA, headers.CleanBrokerData, brokerControllerIdsToClean="1;2", isCleanLivingBroker=True)
    change = request(Code.TRMQ_CHANGE_CONTROLLERS, peers="${peers};n3-10.7.0.5:9878")
    settings = [request(Code.UPDATE_CONTROLLER_CONFIG, None, b"enableElectUncleanMaster=true\n"), request(Code.GET_CONTROLLER_CONFIG)]
    entry = {"term": "${term}", "data": Event("a", BrokerGroup("a", "C")).encode()}
    members = [f"n{number}-n{number}:9878" for number in range(3)]
    groups = {"a": BrokerGroup("a", "C", {1: Member("h:1", "code")}, 2, 1, 1, (1,), 1)}
    snapshot = {"index": 1000, "term": "${term}", "data": msgspec.msgpack.encode(groups), "members": members}
    after = {"after": ["${term}", "${index}"], "entries": [entry, {"term": "${term}", "members": members}], "commit": 1000}
    return [
        [*elected, alter, request(Code.CONTROLLER_GET_SYNC_STATE_DATA, None, Json(["a"])), Close(), Wait(500), clean],
        *([*elected, one] for code, (header, _) in WITHOUT_BODY.items() for one in both_sizes(code, header)),
        [*settings, change, Connect("follower"), request(Code.CONTROLLER_GET_METADATA_INFO), *arrival(1)],
        [Connect("follower"), raft_message(entries.Append, "${leader}", "${follower}", {}, **after)],
        [Connect("follower"), raft_message(entries.Install, "${leader}", "${follower}", {}, snapshot=snapshot)],
        *raft_messages(entries.RaftMessage, {}),
    ]


def controllers_with_users() -> list[Script]:
    return with_wrong_signatures(controllers())


def with_wrong_signatures(scripts: list[Script]) -> list[Script]:
    """The scripts in turn without a signature, with a wrong one, with a wrong one and a stamp, and with that of a Normal user."""
    ways = [("", False), ("guess", False), ("guess", True), ("app", True)]
    chosen = [ways[number % len(ways)] for number in range(len(scripts))]
    return [signed(script, signer, stamped=stamped) for script, (signer, stamped) in zip(scripts, chosen, strict=True)]

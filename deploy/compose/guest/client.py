"""The client outside the containers. A batch's name decides its bodies, so a later boot knows what was sent."""

from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException

import trmq.sync

TOPIC = "orders"
TIMEOUT_S = 30


def bodies(*batches: str) -> list[bytes]:
    return [f"{batch} {number}".encode() for batch in batches for number in range(20)]


def create_topic(namesrv: str) -> None:
    with trmq.sync.connect(namesrv) as mq:
        mq.admin.create_topic(TOPIC, queues=4)


def send(namesrv: str, batch: str) -> None:
    with trmq.sync.connect(namesrv) as mq, mq.producer(timeout=TIMEOUT_S, create_topics=False) as producer:
        for body in bodies(batch):
            status = producer.send(TOPIC, body).status.name
            assert status == "SEND_OK", status


def read(namesrv: str, *batches: str) -> None:
    missing = set(bodies(*batches))
    with trmq.sync.connect(namesrv) as mq, mq.reader(TOPIC) as reader:
        while missing:
            messages = reader.getmany(timeout=TIMEOUT_S)
            assert messages, f"{len(missing)} messages are missing: {sorted(missing)}"
            missing -= {message.body for message in messages}


def is_master(address: str) -> bool:
    with suppress(OSError, HTTPException), closing(HTTPConnection(address, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", "/master")
        return connection.getresponse().status == 200
    return False


def find_master(probes: dict[str, str]) -> str:
    """`probes` has the address of each broker's metrics."""
    masters = [name for name, address in probes.items() if is_master(address)]
    assert len(masters) == 1, f"the masters are {masters}"
    return masters[0]

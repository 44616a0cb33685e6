"""Runs each program of examples/ as its README says, against any cluster. interop/clients/test_applications.py calls `EXAMPLES`."""

from __future__ import annotations

import json
import signal
import socket
from collections.abc import Callable
from http.client import HTTPConnection
from pathlib import Path

import trmq.sync
from support.source_tree import ROOT
from support.waiting import wait_until

from .programs import PATIENCE, python

FOLDER = ROOT / "examples"
RUN_NOTEBOOK = """
import nbclient, nbformat
for cell in nbclient.execute(nbformat.read("notebook.ipynb", 4)).cells:
    for output in cell.get("outputs", []):
        print(output.text, end="")
"""


def committed(mq: trmq.sync.Client, group: str) -> bool:
    progress = mq.admin.progress(group, "orders")
    return bool(progress) and not any(one.lag for one in progress)


def fastapi(namesrv: str, scratch: Path) -> None:
    output = scratch / "output"
    with socket.create_server(("127.0.0.1", 0)) as listener, trmq.sync.connect(namesrv) as mq:
        words = ["-m", "uvicorn", "fastapi_service:app", "--fd", listener.fileno()]
        with python(*words, folder=FOLDER, output=output, fds=(listener.fileno(),), NAMESRV_ADDR=namesrv) as server:
            web = HTTPConnection(*listener.getsockname(), timeout=PATIENCE)
            web.request("POST", "/orders", json.dumps({"id": 17, "item": "tea"}), {"Content-Type": "application/json"})
            answer = web.getresponse()
            status, body = answer.status, json.load(answer)
            web.close()
            assert status == 202
            wait_until(lambda: "billed id=17 item='tea'" in output.read_text(), "the order is billed", PATIENCE)
            server.send_signal(signal.SIGINT)
            assert server.wait(PATIENCE) == 0
        assert "Application shutdown complete" in output.read_text()
        assert [one.message_id for one in mq.admin.messages_by_key("orders", "order-17")] == [body["message_id"]]
        assert committed(mq, "billing")


def django(namesrv: str, scratch: Path) -> None:
    output = scratch / "output"
    with trmq.sync.connect(namesrv) as mq, mq.producer() as producer:
        for topic in "orders", "shipments":
            mq.admin.create_topic(topic)
        producer.send("orders", json.dumps({"id": 18, "item": "rice"}))
        count = sum(one.max_offset for one in mq.admin.topic_stats("orders"))  # a shared cluster has the service's order too
        with python(
            "manage.py", "ship_orders", "--count", count, folder=FOLDER / "django_site", output=output, NAMESRV_ADDR=namesrv
        ) as run:
            assert run.wait(PATIENCE) == 0
        assert "shipped rice" in output.read_text()
        with mq.reader("shipments") as reader:
            assert {"order": 18} in [json.loads(reader.getmany(1, timeout=PATIENCE)[0].body) for _ in range(count)]
        assert committed(mq, "shipping")


def notebook(namesrv: str, scratch: Path) -> None:
    output, homes = scratch / "output", dict.fromkeys(("IPYTHONDIR", "JUPYTER_DATA_DIR"), str(scratch))
    with python("-c", RUN_NOTEBOOK, folder=FOLDER, output=output, NAMESRV_ADDR=namesrv, **homes) as run:
        assert run.wait(PATIENCE) == 0
    assert "[('tea', 2), ('rice', 1)]" in output.read_text()


Example = Callable[[str, Path], None]
EXAMPLES: list[Example] = [fastapi, django, notebook]


def sources() -> dict[str, str]:
    """The code of all examples by file name. The notebook's cell is in "notebook.py"."""
    (cell,) = [cell for cell in json.loads((FOLDER / "notebook.ipynb").read_text())["cells"] if cell["cell_type"] == "code"]
    return {path.name: path.read_text() for path in FOLDER.rglob("*.py")} | {"notebook.py": "".join(cell["source"])}

"""The Celery application of test_celery.py. Each task writes a line to the file `log` in the worker's folder."""

from __future__ import annotations

import os
import time
from pathlib import Path

from celery import Celery, shared_task
from celery.exceptions import Reject

import kombu_trmq  # noqa: F401


def make(url: str | None) -> Celery:
    made = Celery("shop", broker=url, backend="rpc://", set_as_current=False)
    made.conf.update(task_acks_late=True, task_reject_on_worker_lost=True, task_ignore_result=True, task_default_queue="shop.tasks@eu")
    made.conf.update(worker_prefetch_multiplier=1, broker_transport_options={"queues": 2})
    return made


app = make(os.environ.get("BROKER_URL"))


def note(text: str) -> None:
    with open("log", "a") as log:
        log.write(f"{text}\n")


@shared_task(name="note")
def plain(text: str) -> None:
    note(text)


@shared_task(name="clock", ignore_result=False)
def clock() -> float:
    return time.time()


@shared_task(name="spawn")
def spawn(text: str) -> None:
    app.send_task("note", [text])


@shared_task(name="first_try_fails", bind=True)
def first_try_fails(task, how: str) -> None:
    if task.request.delivery_info["redelivered"] or task.request.retries:
        note(how)
    elif how == "crash":
        os._exit(1)
    elif how == "retry":
        task.retry(countdown=0)
    else:
        raise Reject(requeue=how == "requeue")


@shared_task(name="gated")
def gated(text: str) -> None:
    note(f"started {text}")
    while not Path("gate").exists():
        time.sleep(0.01)
    note(f"finished {text}")

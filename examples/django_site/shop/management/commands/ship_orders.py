"""A management command that consumes the topic `orders`, and sends to `shipments`. Run: python manage.py ship_orders"""

import itertools
import json
from argparse import ArgumentParser

from django.conf import settings
from django.core.management.base import BaseCommand
from django.db import close_old_connections

import trmq.sync


class Command(BaseCommand):
    help = "Ship each order that arrives. SIGTERM or Ctrl-C stops it."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("--count", type=int, help="stop after this many orders")

    def handle(self, *args: object, count: int | None, **options: object) -> None:
        with (
            trmq.sync.connect(settings.NAMESRV_ADDR, stop_on_sigterm=True) as mq,
            mq.producer(group="shipping") as producer,
            mq.consumer("orders", group="shipping", from_where="first") as consumer,
        ):
            for message in itertools.islice(consumer, count):
                with message:  # leaving the block acks; after an exception the message comes back
                    close_old_connections()  # as Django does before each request: the database may have closed an idle connection
                    order = json.loads(message.body)  # use your models here
                    producer.send("shipments", json.dumps({"order": order["id"]}))
                    self.stdout.write(f"shipped {order['item']}")

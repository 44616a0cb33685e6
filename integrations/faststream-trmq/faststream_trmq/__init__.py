"""A FastStream broker for Apache RocketMQ and trmq. README.md shows how to use it."""

from typing import Annotated

from faststream import Context

from .broker import TrmqBroker
from .message import Message, TrmqPublishCommand, TrmqResponse
from .router import TrmqRouter
from .testing import TestTrmqBroker

TrmqMessage = Annotated[Message, Context("message")]
"""The type of a handler's parameter that gets the whole message."""

__all__ = ["Message", "TestTrmqBroker", "TrmqBroker", "TrmqMessage", "TrmqPublishCommand", "TrmqResponse", "TrmqRouter"]

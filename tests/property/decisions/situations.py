"""Plays each rare situation of a machine in each of its variants. A short random search would miss some of them."""

from __future__ import annotations

import inspect
import random
from collections import Counter
from itertools import product

from trmq.broker.services.write.put_hooks import PutRequest

HIGH_OFFSET = 260
"""Python shares the integers up to 256. Code that compares offsets by identity fails only above that."""


async def fill_queues(broker, topic, queue_ids, properties):
    """Store `HIGH_OFFSET` empty messages for each of these queues."""
    for queue_id in queue_ids:
        for _ in range(HIGH_OFFSET):
            broker.opened.appender.put(PutRequest(topic, queue_id, b"", properties))
    await broker.opened.commit()


def situation(drawn=None, **variants):
    """Mark a step. It is played with each combination of the `variants`, and with one of the values of each argument in `drawn`."""

    def mark(step):
        step.variants = variants
        step.drawn = drawn or {}
        return step

    return mark


def play_situations(machine, seed, rounds):
    """Play each variant `rounds` times, with settings from `machine.draw_settings`. Returns the witnesses of each clause.

    A failure has its steps as a note.
    """
    rng = random.Random(seed)
    witnesses = Counter()
    for name, step in inspect.getmembers(machine, lambda member: hasattr(member, "variants")):
        for values in list(product(*step.variants.values())) * rounds:
            arguments = dict(zip(step.variants, values, strict=True))
            arguments |= {argument: rng.choice(choices) for argument, choices in step.drawn.items()}
            settings = machine.draw_settings(rng, name)
            state = machine(witnesses)
            try:
                state.start(**settings)
                step(state, **arguments)
                state.teardown()
            except Exception as error:
                error.add_note(f"state = {machine.__name__}()\nstate.start(**{settings})\nstate.{name}(**{arguments})\nstate.teardown()")
                raise
    return witnesses

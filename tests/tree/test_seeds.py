"""A test's random choices follow from its seed alone, and that seed is fixed unless the command line asks for a fresh one."""

from __future__ import annotations

import os
import random
import re
import shlex
import subprocess
import sys

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.internal.conjecture import providers
from hypothesis.internal.conjecture.data import ConjectureData

from support.source_tree import ROOT

DRAWS = "tests/tree/test_seeds.py::test_hypothesis_and_trio_make_choices"


@pytest.mark.parametrize("case", ["one", "the other"])
def test_hypothesis_and_trio_make_choices(case: str) -> None:
    """Prints them for the tests below."""
    examples, order = [], []

    @settings(max_examples=50)
    @given(st.text(), st.integers())
    def draw(text: str, number: int) -> None:
        examples.append((text, number))

    async def note(number: int) -> None:
        order.append(number)

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(note, number)

    trio.run(main)
    draw()
    print(f"order: {order}\nexamples: {examples!a}")
    assert len(set(examples)) > 1
    assert order != sorted(order)


def test_the_imported_modules_do_not_change_the_examples() -> None:
    """If this fails, a new Hypothesis collects their literals in another way: see `pytest_configure` in conftest.py."""
    data = ConjectureData(random=random.Random(0))
    assert not list(providers.HypothesisProvider(data)._local_constants)


def choices(*words: str, ci: str = "") -> list[tuple[str, str, str]]:
    """For each case: the words that replay it, Trio's order, and Hypothesis's examples."""
    env = {name: value for name, value in os.environ.items() if name != "CI"} | ({"CI": ci} if ci else {})
    command = [sys.executable, "-m", "pytest", "-n0", "-s", "-p", "no:cacheprovider", *words]
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, check=True)
    return re.findall(r"replay: pytest (.+)\norder: (.+)\nexamples: (.+)", done.stdout)


@pytest.mark.slow
def test_each_test_has_a_fixed_seed_of_its_own() -> None:
    one, other = choices(DRAWS)
    assert all(mine != theirs for mine, theirs in zip(one, other, strict=True))
    assert choices(DRAWS, ci="true") == [one, other]


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--fresh-seeds", "--profile=long"])
def test_a_fresh_seed_is_replayed_by_the_printed_command(option: str) -> None:
    first, second = (choices(f"{DRAWS}[the other]", option)[0] for _ in range(2))
    assert all(mine != theirs for mine, theirs in zip(first, second, strict=True))
    assert choices(*shlex.split(first[0])) == [first]

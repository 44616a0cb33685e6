"""Epoch lists against a simple model: a log is a list with the epoch number of each byte."""

from __future__ import annotations

from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trmq.replica.epochs import Epoch, EpochList, consistent_point


class Replica:
    def __init__(self) -> None:
        self.model = [1]
        self.epochs = EpochList([Epoch(1, 0)])

    def write(self, number: int, size: int) -> None:
        if number != self.epochs.last_number:
            self.epochs.append(Epoch(number, len(self.model)))
        self.model += [number] * size

    def truncate(self, end: int) -> None:
        del self.model[end:]
        self.epochs.truncate_suffix(len(self.model))

    def common(self, other: Replica) -> int:
        pairs = list(zip(self.model, other.model, strict=False))
        return next((at for at, (mine, theirs) in enumerate(pairs) if mine != theirs), len(pairs))


@given(st.lists(st.tuples(st.sampled_from(["promote", "follow", "crash"]), st.permutations(range(3)), st.integers(0, 4)), max_size=25))
def test_the_consistent_point_is_the_first_difference(steps: list[tuple[str, list[int], int]]) -> None:
    replicas = [Replica() for _ in range(3)]
    for number, (verb, order, size) in enumerate(steps, 2):
        one, other = replicas[order[0]], replicas[order[1]]
        if verb == "promote":
            one.write(number, size)
        else:
            one.truncate(one.common(other) if verb == "follow" else 1 + size)
        for copied in other.model[len(one.model) :][:size] if verb == "follow" else ():
            one.write(copied, 1)
        assert [epoch.number for epoch, end in one.epochs.ends(len(one.model)).items() for _ in range(epoch.start, end)] == one.model
        for a, b in combinations(replicas, 2):
            assert consistent_point(a.epochs, len(a.model), b.epochs, len(b.model)) == a.common(b)


@given(st.lists(st.integers(0, 3)), st.integers(0, 20))
def test_a_prefix_truncation_keeps_the_epochs_of_the_remaining_bytes(sizes: list[int], start: int) -> None:
    replica = Replica()
    for number, size in enumerate(sizes, 2):
        replica.write(number, size)
    replica.epochs.truncate_prefix(start)
    assert {epoch.number for epoch in replica.epochs.entries} == {*replica.model[start:], 1 + len(sizes)}
    assert EpochList.decode(replica.epochs.encode()).entries == replica.epochs.entries


def test_a_new_epoch_replaces_an_empty_one() -> None:
    """ref:ha#H15: the old master wrote 50 bytes in epoch 2 that the new one never got."""
    old = EpochList([Epoch(1, 0), Epoch(2, 100)])
    assert consistent_point(old, 150, EpochList([*old.entries, Epoch(3, 100)]), 200) == 100


def test_the_last_epoch_is_open_after_a_truncation() -> None:
    """ref:ha#H16."""
    epochs = EpochList([Epoch(1, 0), Epoch(2, 100)])
    epochs.truncate_suffix(100)
    assert epochs.ends(150) == {Epoch(1, 0): 150}


def test_logs_without_a_common_epoch_have_no_consistent_point() -> None:
    assert consistent_point(EpochList([Epoch(1, 0)]), 9, EpochList([Epoch(1, 5)]), 9) is None


def test_the_text_is_apaches() -> None:
    assert EpochList([Epoch(1, 0)]).encode() == b"1\n1725254278\n1-0\n"
    assert EpochList.decode(b"1\r\n0\r\n7-9\r\n").entries == [Epoch(7, 9)]
    assert EpochList.decode(EpochList().encode()).entries == []


@pytest.mark.parametrize("text", [b"", b"1\n1725254278\n1-1\n", b"2\n0\n1-0\n", b"1\n0\n1\n", b"2\n0\n2-0\n2-5\n", b"2\n0\n1-5\n2-0\n"])
def test_damaged_text_is_refused(text: bytes) -> None:
    with pytest.raises(ValueError, match=r"unpack|match|follow"):
        EpochList.decode(text)

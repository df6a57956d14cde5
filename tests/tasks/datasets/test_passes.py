"""Transformed datasets and streams, numbered through all epochs."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from coterie.errors import JobError
from coterie.tasks.datasets.passes import Streamed, Transformed, as_map_style, seeded_rng

NUM = 6


class Shuffled:
    """A stream with another order in each epoch, as Hugging Face has them."""

    def __init__(self) -> None:
        self.data_epoch, self.num_read = 0, 0

    def set_epoch(self, data_epoch: int) -> None:
        self.data_epoch = data_epoch

    def __iter__(self) -> Iterator[int]:
        for number in np.random.default_rng(self.data_epoch).permutation(NUM):
            self.num_read += 1
            yield int(number)


@given(st.lists(st.integers(0, 3 * NUM - 1), max_size=12))
def test_a_number_always_gives_the_same_sample_of_a_stream(indices: list[int]) -> None:
    stream = Streamed(Shuffled())
    wanted = [int(i) for p in range(3) for i in np.random.default_rng(p).permutation(NUM)]
    assert [stream[index] for index in indices] == [wanted[index] for index in indices]
    assert stream.__getitems__(indices) == [wanted[index] for index in indices]


def test_two_agents_read_a_stream_without_restarting_it() -> None:
    sources = [Shuffled(), Shuffled()]
    mine, theirs = (Streamed(source, num_samples=NUM) for source in sources)
    learned = [*mine.__getitems__([0, 1]), *theirs.__getitems__([2, 3, 4]), *mine.__getitems__([5])]
    assert sorted(learned) == list(range(NUM))
    assert [source.num_read for source in sources] == [6, 5]  # none for the count: it was told


def test_a_stream_without_a_length_is_counted() -> None:
    source = Shuffled()
    assert len(Streamed(source)) == NUM
    assert source.num_read == NUM


def test_num_samples_limits_an_endless_stream() -> None:
    class Endless:
        def __iter__(self) -> Iterator[int]:
            number = -1
            while True:
                yield (number := number + 1)

    stream = Streamed(Endless(), num_samples=3)
    assert [stream[i] for i in range(6)] == [0, 1, 2, 0, 1, 2]


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: Streamed(iter([1])), "The stream is of type list_iterator and can be"),
        (lambda: Streamed({1}, num_samples=0), "`num_samples` must be at least 1, but is 0"),
        (lambda: len(Streamed(set())), r"The stream is empty\. Check its path"),
        (
            lambda: Streamed({1}, num_samples=2)[1],
            "The stream ended after 1 of 2 samples",
        ),
        (
            lambda: as_map_style("train", 3),
            "`train` must be a dataset with `__len__` and `__getitem__`",
        ),
    ],
)
def test_invalid_streams_are_refused(make: Any, words: str) -> None:
    with pytest.raises(JobError, match=words):
        make()


def noisy(value: torch.Tensor) -> torch.Tensor:
    return value + torch.rand(1) + float(np.random.rand()) + random.random()


def test_transforms_are_equal_on_all_agents_and_differ_between_epochs() -> None:
    pairs = [(torch.zeros(1), i) for i in range(NUM)]
    one, other = Transformed(pairs, noisy), Transformed(pairs, noisy)
    first = [one[i][0].item() for i in range(2 * NUM)]
    torch.rand(7), random.random(), np.random.rand()
    assert [other[i][0].item() for i in reversed(range(2 * NUM))] == first[::-1]
    assert len(set(first)) == 2 * NUM
    assert one[NUM + 2][1] == 2
    assert Transformed(pairs, noisy, seed=1)[0][0].item() not in first


def test_transforms_keep_the_callers_random_state() -> None:
    torch.manual_seed(0), np.random.seed(0), random.seed(0)
    wanted = torch.rand(1).item(), np.random.rand(), random.random()
    torch.manual_seed(0), np.random.seed(0), random.seed(0)
    with seeded_rng(1, 2):
        noisy(torch.zeros(1))
    assert (torch.rand(1).item(), np.random.rand(), random.random()) == wanted


def test_a_mapping_is_transformed_whole() -> None:
    assert Transformed([{"x": 1}], lambda sample: sample | {"y": 2})[0] == {"x": 1, "y": 2}


class Split(IterableDataset[int]):
    """A stream that a loader's workers share, as torch advises and Hugging Face's datasets do."""

    def __iter__(self) -> Iterator[int]:
        worker = get_worker_info()
        return iter(range(NUM) if worker is None else range(worker.id, NUM, worker.num_workers))


@pytest.mark.slow
def test_a_stream_is_not_read_in_parts() -> None:
    stream = Streamed(Split())
    assert list(DataLoader(stream, batch_size=None, num_workers=1)) == list(range(NUM))
    with pytest.raises(
        JobError, match=r"at most one DataLoader worker, but the loader has 2\. Set"
    ):
        list(DataLoader(stream, num_workers=2))


@pytest.mark.slow
@pytest.mark.parametrize(
    "data", [Streamed(Shuffled()), Transformed([(torch.zeros(1), i) for i in range(NUM)], noisy)]
)
def test_persistent_workers_learn_of_the_next_epoch(data: Any) -> None:
    loader = DataLoader(data, batch_size=None, num_workers=1, persistent_workers=True)
    passes = []
    for data_epoch in range(2):
        data.set_epoch(data_epoch)
        passes.append(list(map(str, loader)))
        assert passes[-1] == list(map(str, DataLoader(data, batch_size=None)))
    assert passes[0] != passes[1]

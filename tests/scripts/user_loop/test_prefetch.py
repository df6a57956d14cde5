"""Samples are in order, whatever process fetches them, and the next batch is prefetched."""

from __future__ import annotations

import os
import random
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from coterie.scripts.adapters.script_batches import ScriptBatches
from coterie.scripts.user_loop.batches import prefetch
from coterie.scripts.user_loop.batches.prefetch import BatchFetcher, pack_samples


class Noted:
    """A dataset that records what is read."""

    def __init__(self) -> None:
        self.asked: list[int] = []

    def __len__(self) -> int:
        return 20

    def __getitem__(self, index: int) -> int:
        self.asked.append(index)
        return 10 * index


class ProcessIds:
    """A dataset of the process ids that read it."""

    def __len__(self) -> int:
        return 20

    def __getitem__(self, index: int) -> tuple[int, int]:
        return index, os.getpid()


def in_order(indices: Sequence[int]) -> Sequence[int]:
    return [i + len(indices) for i in indices]


@pytest.fixture
def noted(monkeypatch: pytest.MonkeyPatch) -> Noted:
    """Its workers are no processes, and read as soon as they are asked."""

    class Workers:
        def __init__(self, loader: Any, samples: Any, asked: list[Sequence[int]], _: Any) -> None:
            self._samples, self._asked = samples, asked

        def __iter__(self) -> Any:
            return iter([pack_samples(self._samples.__getitems__(part)) for part in self._asked])

    monkeypatch.setattr(prefetch, "MIN_SAMPLE_FETCH_S", 0.0)
    monkeypatch.setattr(prefetch, "start_workers", Workers)
    return Noted()


def test_workers_prefetch_the_next_batch(noted: Noted) -> None:
    fetcher = BatchFetcher(DataLoader(noted, num_workers=2), noted, in_order)  # type: ignore[arg-type]
    assert fetcher.fetch([0, 1, 2]).tolist() == [0, 10, 20]
    assert fetcher.fetch([3, 4, 5]).tolist() == [30, 40, 50]
    assert noted.asked == list(range(9))
    assert fetcher.fetch([6, 7, 8]).tolist() == [60, 70, 80]
    assert noted.asked == list(range(12))


def test_wrong_predictions_are_discarded(noted: Noted) -> None:
    fetcher = BatchFetcher(DataLoader(noted, num_workers=2), noted, in_order)  # type: ignore[arg-type]
    for indices in ([0, 1, 2], [3, 4, 5], [9, 7], [1], [2]):
        assert fetcher.fetch(indices).tolist() == [10 * i for i in indices]


@pytest.mark.parametrize(("num_workers", "worth_s"), [(0, 0.0), (2, 60.0)])
def test_the_loop_fetches_samples_that_are_fast_or_have_no_workers(
    noted: Noted, monkeypatch: pytest.MonkeyPatch, num_workers: int, worth_s: float
) -> None:
    monkeypatch.setattr(prefetch, "MIN_SAMPLE_FETCH_S", worth_s)
    loader = DataLoader(noted, num_workers=num_workers)  # type: ignore[arg-type]
    fetcher = BatchFetcher(loader, noted, in_order)
    fetcher.fetch([0, 1])
    fetcher.fetch([2, 3])
    assert noted.asked == [0, 1, 2, 3]


@pytest.mark.slow
@pytest.mark.processes
def test_a_loader_s_own_workers_share_each_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prefetch, "MIN_SAMPLE_FETCH_S", 0.0)
    begun: list[int] = []
    process_ids: Any = ProcessIds()
    loader = DataLoader(process_ids, num_workers=2, worker_init_fn=begun.append)
    fetcher = BatchFetcher(loader, process_ids, in_order)
    fetcher.fetch([0, 1, 2, 3])
    for first in (4, 8, 0):  # the last was not foreseen
        indices, pids = fetcher.fetch(range(first, first + 4))
        assert indices.tolist() == list(range(first, first + 4))
        assert len({*pids.tolist()} - {os.getpid()}) == 2


class Random:
    """A dataset of random numbers."""

    def __len__(self) -> int:
        return 20

    def __getitem__(self, index: int) -> tuple[float, float, float]:
        return torch.rand(()).item(), float(np.random.rand()), random.random()


def seed_workers_alike(_: int) -> None:
    for seed in (torch.manual_seed, np.random.seed, random.seed):
        seed(0)  # type: ignore[operator]


@pytest.mark.slow
def test_agents_augment_a_batch_alike_whichever_process_fetches_it(monkeypatch):
    data: Any = Random()
    drawn = []
    for worth_s, num_workers, epoch in (0.0, 2, 0), (60.0, 1, 0), (0.0, 2, 1):
        monkeypatch.setattr(prefetch, "MIN_SAMPLE_FETCH_S", worth_s)
        loader = DataLoader(data, num_workers=num_workers, worker_init_fn=seed_workers_alike)
        fetcher = BatchFetcher(loader, data, in_order)
        fetcher.begin_epoch(epoch)
        fetcher.fetch([0, 1])
        drawn.append(torch.stack(fetcher.fetch([2, 2])).flatten().tolist())
    assert drawn[0] == drawn[1]
    assert len({*drawn[0], *drawn[2]}) == 12


class Switched(Random):
    is_on = True

    def __getitem__(self, index: int) -> Any:
        return self.is_on, torch.rand(()).item()


@pytest.mark.slow
@pytest.mark.parametrize("are_persistent", [False, True])
def test_workers_see_changes_between_epochs_unless_they_are_persistent(
    monkeypatch: pytest.MonkeyPatch, are_persistent: bool
) -> None:
    monkeypatch.setattr(prefetch, "MIN_SAMPLE_FETCH_S", 0.0)
    data: Any = Switched()
    loader = DataLoader(data, num_workers=1, persistent_workers=are_persistent)
    fetcher = BatchFetcher(loader, data, lambda indices: ())
    fetcher.fetch([0])
    drawn = [fetcher.fetch([1])[1].item()]
    data.is_on = False
    for epoch in (1, 2):
        fetcher.begin_epoch(epoch)
        is_on, number = fetcher.fetch([1])
        assert is_on.item() == are_persistent
        drawn.append(number.item())
    assert len(set(drawn)) == 3


@pytest.mark.slow
def test_workers_outlive_the_thread_that_started_them(monkeypatch):
    monkeypatch.setattr(prefetch, "MIN_SAMPLE_FETCH_S", 0.0)
    loader = DataLoader(range(9), num_workers=1, persistent_workers=True)
    fetcher = BatchFetcher(loader, loader.dataset, lambda indices: ())
    for index in range(9):
        with ThreadPoolExecutor(1) as thread:
            assert thread.submit(fetcher.fetch, [index]).result().tolist() == [index]


class Counting(IterableDataset):
    def __iter__(self):
        return iter(range(20))


@pytest.mark.slow
def test_a_stream_s_workers_outlive_the_thread_that_began_the_epoch():
    batches = ScriptBatches(DataLoader(Counting(), num_workers=1))
    with ThreadPoolExecutor(1) as thread:
        thread.submit(batches.begin_epoch, 0).result()
        batches.peek(1)
    assert batches.take(20) == [[number] for number in range(20)]

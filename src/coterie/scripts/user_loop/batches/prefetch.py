"""Fetches a script's batches with the loader's worker processes.

Shares can change, so only the next batch or two are known. Each DataLoader worker therefore fetches
a part of the next batch while the script trains on the current one.
"""

from __future__ import annotations

import copy
import multiprocessing
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator, MutableMapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader

from coterie.machine.compute.torch_device import active_accelerator
from coterie.machine.dependencies.python_random import seed_python_states
from coterie.machine.dependencies.torch_internals import tree_map
from coterie.machine.processes.parent_process import ProcessWatchdog, die_with_parent
from coterie.tasks.datasets.passes import Streamed, seeded_rng
from coterie.tasks.datasets.samples import MapStyle
from coterie.tasks.sharing.receiver import locate
from coterie.training.random_state import derive_seed

MIN_SAMPLE_FETCH_S = 1e-3  # of a sample: receiving it from a worker takes up to half of that

WorkerInit = Callable[[int], None]
SeededIndex = tuple[int, int]


def fetch_batch(
    loader: DataLoader[Any], indices: Sequence[int], samples: MapStyle | None = None
) -> Any:
    """Fetch these samples, and collate them with the loader's `collate_fn`.

    >>> fetch_batch(DataLoader([1, 2, 3]), [2, 0])
    tensor([3, 1])
    """
    return loader.collate_fn(
        _fetch_samples(loader.dataset if samples is None else samples, indices)
    )


def _fetch_samples(dataset: Any, indices: Sequence[int]) -> Any:
    fetch_many = getattr(dataset, "__getitems__", None)
    return fetch_many(list(indices)) if fetch_many else [dataset[i] for i in indices]


def pin_if_asked(loader: DataLoader[Any], batch: Any) -> Any:
    """Pin the parts of a batch that are in main memory, if the loader has `pin_memory`."""
    return _pinned(batch) if loader.pin_memory and active_accelerator() == "cuda" else batch


def _pinned(batch: Any) -> Any:
    def pin(leaf: Any) -> Any:
        if isinstance(leaf, Tensor):
            return leaf.pin_memory() if leaf.is_cpu else leaf
        if isinstance(leaf, MutableMapping):  # such as a tokenizer's output
            leaf = copy.copy(leaf)
            leaf.update({key: _pinned(value) for key, value in leaf.items()})
        elif hasattr(leaf, "pin_memory") and not hasattr(leaf, "to"):  # Others may have been moved.
            return leaf.pin_memory()
        return leaf

    return tree_map(pin, batch)


@dataclass(frozen=True)
class _TensorSlot:
    """The place of a tensor in the flat tensor of its dtype."""

    dtype: torch.dtype
    shape: torch.Size


PackedSamples = tuple[Any, dict[torch.dtype, Tensor]]


def pack_samples(samples: list[Any]) -> PackedSamples:
    """Concatenate the samples' tensors by dtype, because each shared tensor needs an open file.

    >>> pack_samples([(torch.ones(2), "a"), (torch.zeros(1), "b")])[1]
    {torch.float32: tensor([1., 1., 0.])}
    """
    parts: dict[torch.dtype, list[Tensor]] = {}

    def pack_leaf(leaf: Any) -> Any:
        if type(leaf) is not Tensor or leaf.layout != torch.strided or leaf.requires_grad:
            return leaf
        parts.setdefault(leaf.dtype, []).append(leaf.reshape(-1))
        return _TensorSlot(leaf.dtype, leaf.shape)

    return tree_map(pack_leaf, samples), {
        dtype: torch.cat(tensors) for dtype, tensors in parts.items()
    }


def unpack_samples(packed_samples: PackedSamples) -> list[Any]:
    """Restore the samples that `pack_samples` packed.

    >>> unpack_samples(pack_samples([(torch.ones(2), "a"), (torch.zeros(1), "b")]))
    [(tensor([1., 1.]), 'a'), (tensor([0.]), 'b')]
    """
    samples = packed_samples[0]
    remaining = dict(packed_samples[1])

    def unpack_leaf(leaf: Any) -> Any:
        if not isinstance(leaf, _TensorSlot):
            return leaf
        num = leaf.shape.numel()
        flat = remaining[leaf.dtype]
        remaining[leaf.dtype] = flat[num:]
        return flat[:num].view(leaf.shape)

    restored: list[Any] = tree_map(unpack_leaf, samples)
    return restored


class SeededSamples:
    """Fetches each sample with a seed of its own.

    Agents that load the same batch then augment it alike, whichever of their processes fetch it.
    """

    def __init__(self, samples: Any) -> None:
        vars(self)["_samples"] = samples

    def __getitems__(self, keys: Sequence[SeededIndex]) -> Any:
        fetched = []
        for index, seed in keys:
            torch.default_generator.manual_seed(seed)
            seed_python_states(seed % 2**32, seed)
            found = _fetch_samples(self._samples, [index])
            if not isinstance(found, list) or len(found) != 1:  # The dataset collates by itself.
                return _fetch_samples(self._samples, [index for index, _ in keys])
            fetched += found
        return fetched

    # A `worker_init_fn` finds this object as its worker's dataset.
    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_samples"), name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._samples, name, value)


class BatchFetcher:
    """Fetches a loader's batches by sample numbers.

    `likely_next_batch` predicts the batch after one; a wrong prediction costs only time.
    """

    def __init__(
        self,
        loader: DataLoader[Any],
        samples: Any,
        likely_next_batch: Callable[[Sequence[int]], Sequence[int]],
        seed: int = 0,
    ) -> None:
        self._seed = seed
        self._loader = loader
        self._samples = samples
        self._likely_next_batch = likely_next_batch
        self._has_workers = loader.num_workers > 0 and not isinstance(samples, Streamed)
        self._workers: DataLoader[Any] | None = None  # not started before they save time
        self._has_slow_samples = False
        self._is_remote = any(locate(samples, [0]))
        if self._has_workers and self._is_remote:  # Only a forked worker can reach the source.
            context = loader.multiprocessing_context or multiprocessing
            self._has_workers = context.get_start_method() == "fork"
        self._epoch = 0
        self._requested: list[list[SeededIndex]] = []  # of each worker
        self._arriving: Iterator[PackedSamples] = iter(())

    def begin_epoch(self, epoch: int) -> None:
        """End the workers, unless the loader has `persistent_workers`.

        Workers hold a copy of the dataset, so only new ones see what the script has changed in it.
        `epoch` is a number that differs between epochs, but not between agents.
        """
        self._epoch = epoch
        if not self._loader.persistent_workers:
            self._workers, self._arriving = None, iter(())
            self._requested.clear()

    def fetch(self, indices: Sequence[int]) -> Any:
        """Return these samples as one collated batch."""
        if self._workers is None and self._has_slow_samples:
            self._start_workers()
        if self._workers is None:
            return self._fetch_in_process(indices)
        if [each for part in self._requested for each in part] != self._seeded(indices):
            self._request(indices)
        samples = [sample for part in self._arriving for sample in unpack_samples(part)]
        self._request(self._likely_next_batch(indices))
        return self._loader.collate_fn(samples)

    def _fetch_in_process(self, indices: Sequence[int]) -> Any:
        if self._is_remote:
            self._receive(indices)
        began_s = time.perf_counter()
        if self._has_workers:
            with seeded_rng(0):  # The script's own numbers must not depend on who fetches.
                samples = SeededSamples(self._samples).__getitems__(self._seeded(indices))
            batch = self._loader.collate_fn(samples)
        else:
            batch = fetch_batch(self._loader, indices, self._samples)
        is_slow = time.perf_counter() - began_s >= MIN_SAMPLE_FETCH_S * len(indices)
        # A deterministic run must not depend on a clock.
        if self._has_workers and (is_slow or torch.are_deterministic_algorithms_enabled()):
            self._has_slow_samples = True
        return batch

    def _receive(self, indices: Sequence[int]) -> None:
        """Wait for this batch's remote samples, and request those of the next batch."""
        for dataset, rows in locate(self._samples, indices):
            dataset.cache.wait(dataset.store, rows)
        for dataset, rows in locate(self._samples, self._likely_next_batch(indices)):
            dataset.cache.plan([(dataset.store, rows)])

    def _start_workers(self) -> None:
        seeds = torch.Generator().manual_seed(derive_seed(self._seed, self._epoch))
        samples = SeededSamples(self._samples)
        self._workers = start_workers(self._loader, samples, self._requested, seeds)

    def _seeded(self, indices: Sequence[int]) -> list[SeededIndex]:
        seed = derive_seed(self._seed, self._epoch, [*indices])
        return [(index, seed + row) for row, index in enumerate(indices)]

    def _request(self, indices: Sequence[int]) -> None:
        """Have the workers fetch these samples instead of the ones requested earlier."""
        assert self._workers is not None
        size = max(1, -(-len(indices) // self._loader.num_workers))
        seeded = self._seeded(indices)
        self._requested[:] = [seeded[at : at + size] for at in range(0, len(seeded), size)]
        self._arriving = iter(self._workers) if self._requested else iter(())


def start_workers(
    loader: DataLoader[Any],
    samples: Any,
    requested: list[list[SeededIndex]],
    generator: torch.Generator,
) -> DataLoader[Any]:
    """Make workers like the loader's, which fetch what `requested` holds when iterated."""
    return DataLoader(
        samples,
        batch_sampler=requested,
        collate_fn=pack_samples,
        num_workers=loader.num_workers,
        worker_init_fn=tied_to_agent(loader.worker_init_fn),
        multiprocessing_context=loader.multiprocessing_context,
        timeout=loader.timeout,
        persistent_workers=True,
        generator=generator,
    )


def tied_to_agent(init: WorkerInit | None) -> WorkerInit:
    """Extend a `worker_init_fn`, so that each worker ends with this agent, and not before."""
    return partial(_tie_to_agent, threading.current_thread() is threading.main_thread(), init)


def _tie_to_agent(is_from_main_thread: bool, init: WorkerInit | None, number: int) -> None:
    # Peers notice the agent's death when its sockets close, and this process has copies of them, so
    # it dies with the agent. Ctrl-C is for the agent, which may still have a step to finish.
    agent = multiprocessing.parent_process()
    agent_pid = (agent and agent.pid) or os.getppid()
    if is_from_main_thread:
        die_with_parent(agent_pid)
    else:  # Linux would end this process with the thread that has started it.
        ProcessWatchdog(agent_pid, grace_s=0.0).start()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    if init is not None:
        init(number)

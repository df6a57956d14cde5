"""Counts steps, samples and epochs, and records the position in the data."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader, DistributedSampler

from coterie.machine.dependencies.patching import patched
from coterie.machine.dependencies.torch_internals import tree_leaves
from coterie.scripts.ranks.restore.capture import is_dense, sampled_digest
from coterie.scripts.ranks.restore.generators import GENERATOR_TYPES, global_generators
from coterie.scripts.ranks.restore.loops import script_frames


@dataclass(eq=False)
class LoaderPass:
    """One iteration over a DataLoader. It is a training pass once a step has followed a batch."""

    key: str  # is equal for the passes of one loop, also after a restart
    number: int  # among the passes with this key
    length: int | None = None
    batch_size: int | None = None
    num_samples: int | None = None  # of this rank, in the whole pass
    is_even: bool = False  # whether all ranks are known to have as many batches
    keeps_workers: bool = False
    num_generators: int | None = None  # see `count_generators`
    order: dict[str, Any] = field(default_factory=dict)  # what determined the order of the samples
    first_digest: str = ""  # of the first batch
    first_indices: str = ""  # a digest of the indices of its samples, if they are known
    first_step: int = 0  # the number of steps before the first batch
    num_fetched: int = 0
    num_trained: int = 0
    is_closed: bool = False

    @property
    def name(self) -> list[Any]:
        """What identifies the pass after a restart."""
        return [self.key, self.number]

    def samples_in(self, num_batches: int) -> int:
        """Return the number of this rank's samples in the first batches."""
        num = num_batches * (self.batch_size or 0)
        return min(num, self.num_samples or num)


@dataclass
class Position:
    """How far one rank has come."""

    num_steps: int = 0
    num_samples: int | None = 0  # of this rank
    step_samples: int = 0  # of this rank, in its largest step
    past_epochs: float = 0.0  # before the present training pass
    num_passes: dict[str, int] = field(default_factory=dict)  # by key
    # The number of batches that each training pass has yielded, by its key and number.
    num_batches: dict[str, dict[int, int]] = field(default_factory=dict)
    first_digest: str = ""  # of the batch of the first step
    can_skip: bool = True  # whether one `for` statement at a time has consumed the batches

    def open_pass(self, loader: DataLoader[Any]) -> LoaderPass:
        """Count and describe a pass that is about to begin."""
        length = _length(loader)
        size = loader.batch_size
        if size is None and not getattr(loader.batch_sampler, "split_batches", False):
            size = getattr(loader.batch_sampler, "batch_size", None)
        functions = [frame.f_code.co_qualname for frame in script_frames()]
        key = repr([*functions, length, size, torch.is_grad_enabled()])
        self.num_passes[key] = self.num_passes.get(key, 0) + 1
        return LoaderPass(
            key,
            self.num_passes[key] - 1,
            length,
            size if isinstance(size, int) else None,
            _length(loader.sampler) if loader.batch_size else None,
            is_even=isinstance(loader.sampler, DistributedSampler),
            keeps_workers=loader.persistent_workers,
        )

    def leave_out(self, source: LoaderPass, num_passes: int) -> None:
        """Number a pass as if so many had preceded it."""
        source.number += num_passes
        self.num_passes[source.key] += num_passes

    def count_batch(self, source: LoaderPass) -> None:
        """Count a batch that a pass has yielded."""
        if not source.num_fetched:
            source.first_step = self.num_steps
        source.num_fetched += 1
        if source.num_trained:
            self.num_batches.setdefault(source.key, {})[source.number] = source.num_fetched
        elif source.first_step != self.num_steps:  # It runs beside the training pass.
            self.can_skip = False

    def count_step(self, source: LoaderPass | None, num_backward: int) -> None:
        """Count a step. Its backward passes show how many batches were not merely read ahead."""
        self.num_steps += 1
        if source is None or source.batch_size is None:
            self.num_samples = None
        if source is None:
            return
        if self.num_steps == 1:
            self.first_digest = source.first_digest
        before = source.samples_in(source.num_trained)
        num_trained = source.num_trained + num_backward if num_backward else source.num_fetched
        source.num_trained = min(num_trained, source.num_fetched)
        self.num_batches.setdefault(source.key, {})[source.number] = source.num_fetched
        self.can_skip &= source.num_generators is not None
        if self.num_samples is not None:
            num = source.samples_in(source.num_trained) - before
            self.num_samples += num
            self.step_samples = max(self.step_samples, num)


def order_sources(loader: DataLoader[Any]) -> tuple[dict[str, Any], list[Any]]:
    """Return the generators that may shuffle a loader, and its parts that count epochs."""
    inner = getattr(loader.batch_sampler, "sampler", None)
    parts: list[Any] = [loader, loader.sampler, loader.batch_sampler, inner, loader.dataset]
    generators = global_generators(torch.device("cpu"))
    for number, part in enumerate(parts):
        for name, value in getattr(part, "__dict__", {}).items():
            if issubclass(type(value), GENERATOR_TYPES):
                generators[f"{number}.{name}"] = value
    return generators, [part for part in parts if isinstance(part, DistributedSampler)]


@contextlib.contextmanager
def noting_indices(source: LoaderPass, loader: DataLoader[Any]) -> Iterator[None]:
    """Record the first batch of indices for a pass that is opened within the block."""

    def note(indices: Any) -> Any:
        if not source.first_indices:
            with contextlib.suppress(Exception):  # A sampler may yield anything.
                source.first_indices = sampled_digest(torch.as_tensor(indices))
        return indices

    def iterate(original: Any, sampler: Any) -> Any:
        return map(note, original(sampler)) if sampler is own else original(sampler)

    own = loader.batch_sampler
    source.first_indices = ""
    with contextlib.ExitStack() as stack:
        if source.order and not isinstance(loader.dataset, torch.utils.data.IterableDataset):
            with contextlib.suppress(AttributeError, TypeError):  # It may be None or a list.
                stack.enter_context(patched(type(own), "__iter__", iterate))
        yield


def batch_digest(batch: object) -> str:
    """Return a digest of the first tensors in a batch."""
    tensors = [each for each in tree_leaves(batch) if isinstance(each, Tensor) and is_dense(each)]
    return "".join(map(sampled_digest, tensors[:2]))


def _length(sized: Any) -> int | None:
    # `len` of a loader over a stream would make it warn if the stream turns out to be longer.
    if isinstance(getattr(sized, "dataset", None), torch.utils.data.IterableDataset):
        return None
    with contextlib.suppress(Exception):
        return len(sized)
    return None

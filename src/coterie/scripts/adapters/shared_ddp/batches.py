"""Joins the batches that the ranks of a DDP script would draw into global batches."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from typing import Any

from torch.utils.data import BatchSampler, DataLoader, Sampler

_LOADER_OPTIONS = (
    *("num_workers", "collate_fn", "pin_memory", "timeout", "worker_init_fn"),
    *("multiprocessing_context", "generator", "prefetch_factor", "persistent_workers"),
)


class AllRanksSampler(Sampler[int]):
    """Yields the first batch of every rank, then the second batch of every rank, and so on.

    >>> from torch.utils.data import DistributedSampler
    >>> list(AllRanksSampler(DistributedSampler(range(5), 2, 0, shuffle=False), batch_size=2))
    [0, 2, 1, 3, 4, 0]
    """

    def __init__(self, inner: Any, batch_size: int) -> None:
        self.inner = inner
        self.rank_batch_size = batch_size

    @property
    def epoch(self) -> int:
        """The epoch that the script has set."""
        return int(getattr(self.inner, "epoch", 0))

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch of the script's sampler."""
        self.inner.set_epoch(epoch)

    def __len__(self) -> int:
        return len(self.inner) * int(self.inner.num_replicas)

    def __iter__(self) -> Iterator[int]:
        orders = []
        for rank in range(self.inner.num_replicas):
            sampler = copy.copy(self.inner)
            sampler.rank = rank
            orders.append(list(sampler))
        for start in range(0, max(map(len, orders)), self.rank_batch_size):
            for order in orders:
                yield from order[start : start + self.rank_batch_size]


def global_loader(loader: DataLoader[Any]) -> DataLoader[Any] | None:
    """Return a loader of all ranks' batches, or None if the loader is not divided among ranks."""
    batcher: Any = loader.batch_sampler
    sampler: Any = batcher.sampler if type(batcher) is BatchSampler else None
    if not (hasattr(sampler, "rank") and hasattr(sampler, "num_replicas")):
        return None
    return DataLoader(
        loader.dataset,
        batcher.batch_size * sampler.num_replicas,
        sampler=AllRanksSampler(sampler, batcher.batch_size),
        drop_last=batcher.drop_last,
        **{name: getattr(loader, name) for name in _LOADER_OPTIONS},
    )

"""The calls that a strategy receives from a rank."""

from __future__ import annotations

from typing import Any

from torch.optim import Optimizer

from coterie.scripts.ranks.restore.position import LoaderPass


class RankStrategy:
    """Applies a strategy to a script's DDP model. This base class leaves DDP's all-reduce alone."""

    def __init__(self) -> None:
        # Snapshots save this dict, and restore it in place.
        self.state: dict[str, Any] = {}

    @property
    def is_synchronized(self) -> bool:
        """Whether the model holds the common weights. Ranks agree on this after equal steps."""
        return True

    @property
    def num_steps_to_sync(self) -> int:
        """The number of steps until the next regular synchronisation."""
        return 1

    def synchronize(self) -> None:
        """Give the model the common weights. All ranks must call this after the same step."""

    def before_batch(self, source: LoaderPass) -> None:
        """Note that the script requests a batch, or the end of a pass."""

    def before_backward(self) -> None:
        """Note that the script begins a backward pass."""

    def before_step(self, optimizer: Optimizer) -> None:
        """Note that one of the model's optimizers is about to step."""

    def after_step(self) -> None:
        """Note that one of the model's optimizers has stepped."""

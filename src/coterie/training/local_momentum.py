"""Lowers Adam's momentum while a group's outer momentum takes its place.

Local momentum that outlasts a round overshoots, and outer momentum amplifies that. Adam's first
beta does not scale its steps, so it can be lowered without changing the learning rate. That does
not hold for the momentum of SGD, and is unknown for other optimizers.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from torch.optim import Adam, AdamW, Optimizer


def can_limit_momentum(optimizer: Optimizer) -> bool:
    """Return whether `limited_momentum` applies to an optimizer."""
    if not isinstance(optimizer, Adam | AdamW):
        return False
    return all(isinstance(group["betas"][0], float) for group in optimizer.param_groups)


@contextmanager
def limited_momentum(optimizer: Optimizer, max_momentum: float) -> Iterator[None]:
    """Limit Adam's first beta temporarily. No scheduler may step and nothing may save meanwhile."""
    applies = max_momentum < 1 and can_limit_momentum(optimizer)
    originals = [(group, group["betas"]) for group in optimizer.param_groups if applies]
    for group, (first, *others) in originals:
        group["betas"] = (min(first, max_momentum), *others)
    try:
        yield
    finally:
        for group, betas in originals:
            group["betas"] = betas

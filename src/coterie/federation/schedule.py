"""The learning-rate schedule of a federation. The scheduler steps once after each round.

Only the server runs the scheduler, and it sends the result with each request. The rate depends
only on the round's number, so a late guest and a resumed run get the same rate as all others.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from coterie.config.support import unsupported
from coterie.errors import JobError
from coterie.federation.messages import GroupRates, Refusal

MakeScheduler = Callable[[Optimizer], LRScheduler]

NEGLIGIBLE_RATE = 1e-6  # as a fraction of the optimizer's own rate


class Schedule:
    """The learning rates of each round, computed on an optimizer that never trains."""

    def __init__(self, optimizer: Optimizer, make_scheduler: MakeScheduler) -> None:
        self._optimizer = optimizer
        self._scheduler = make_scheduler(optimizer)
        if isinstance(self._scheduler, ReduceLROnPlateau):
            raise JobError(unsupported("federation/plateau"))
        self._rates = [_read_rates(optimizer)]
        own_lr = max(
            float(group.get("initial_lr", group["lr"])) for group in optimizer.param_groups
        )
        self._negligible_lr = NEGLIGIBLE_RATE * own_lr

    def rates(self, round_number: int) -> tuple[GroupRates, ...]:
        """Return the rates of each parameter group in a round. The first round is 1."""
        while len(self._rates) < round_number:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", r".*`optimizer\.step\(\)`")
                self._scheduler.step()
            self._rates.append(_read_rates(self._optimizer))
        return self._rates[max(1, round_number) - 1]

    def lr(self, round_number: int) -> float:
        """Return the highest learning rate of a round, or 0 if it is too low to change a model."""
        lr = max(group.lr for group in self.rates(round_number))
        return lr if lr > self._negligible_lr else 0.0


def apply_rates(optimizer: Optimizer, rates: tuple[GroupRates, ...]) -> None:
    """Set the rates of a request, or raise Refusal if they do not fit the optimizer."""
    if len(rates) != len(groups := optimizer.param_groups):
        raise Refusal("rates", f"those of {len(groups)} parameter groups", len(rates))
    for group, (lr, momentum) in zip(groups, rates, strict=True):
        group["lr"] = lr
        if momentum is not None and "betas" in group:
            group["betas"] = (momentum, *group["betas"][1:])
        elif momentum is not None:
            group["momentum"] = momentum


def _read_rates(optimizer: Optimizer) -> tuple[GroupRates, ...]:
    """Return each group's rate, and its momentum if the scheduler cycles it, as OneCycleLR does."""
    rates = []
    for group in optimizer.param_groups:
        momentum: Any = group["betas"][0] if "betas" in group else group.get("momentum")
        is_cycled = momentum is not None and "max_momentum" in group
        rates.append(
            GroupRates(max(0.0, float(group["lr"])), float(momentum) if is_cycled else None)
        )
    return tuple(rates)

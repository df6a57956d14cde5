"""Loss weightings and gradient conflict rules for multi-task learning.

A weighting chooses the weights λ in Σ λᵢLᵢ. All except `FixedWeights` and `Uncertainty` keep Σ λᵢ =
M, so a learning rate that was tuned for the plain sum still fits. The state of a weighting is part
of the model and is saved with it. `Uncertainty` has parameters, which are synchronised like all
others. The other weightings have buffers, which are treated like those of batch normalisation.

Legend of shape suffixes: M tasks.
"""

from __future__ import annotations

import abc
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from coterie import combine
from coterie.errors import JobError

RULES = {
    rule.__name__: rule
    for rule in (
        combine.pcgrad,
        combine.upgrad,
        combine.mgda,
        combine.cagrad,
        combine.nash_mtl,
        combine.aligned_mtl,
        combine.imtl_g,
        combine.mean,
    )
}
MIN_LOSS = 1e-8  # lower bound before taking a logarithm or an inverse

BalanceState = dict[str, Tensor]


@dataclass(frozen=True)
class LossStatistics:
    """The inputs of a weighting in one step. Values are NaN for tasks that the batch lacks."""

    names: tuple[str, ...]
    loss_M: Tensor  # of this batch, detached
    gradient_norm_M: Callable[[], Tensor]  # with respect to the trunk's last weight matrix
    log_loss_change_M: Callable[[], Tensor]  # the previous step's effect on its batch


@dataclass(frozen=True)
class LossWeighting(abc.ABC):
    """The base class of loss weightings, which are immutable and keep their state in the model."""

    needs_all: ClassVar[bool] = False  # whether it compares all tasks

    def memory(self, names: tuple[str, ...]) -> BalanceState:
        """Return the initial state. The optimizer trains any `nn.Parameter` in it."""
        return {}

    @abc.abstractmethod
    def weigh(
        self, memory: BalanceState, moment: LossStatistics
    ) -> tuple[Tensor | Sequence[float], BalanceState]:
        """Return the weight of each task, with shape (M,), and the new state."""

    def toll(self, memory: BalanceState) -> Tensor | float:
        """Return a penalty that is added to the weighted losses."""
        return 0.0


@dataclass(frozen=True)
class FixedWeights(LossWeighting):
    """Constant loss weights.

    Args:
        weights: The weight of each task. Tasks that are not listed have the weight 1.

    >>> FixedWeights({"digit": 0.5}).memory(("parity",))
    Traceback (most recent call last):
    coterie.errors.JobError: The balance has weights for unknown tasks: digit. ...
    """

    weights: Mapping[str, float] = field(default_factory=dict)

    def memory(self, names: tuple[str, ...]) -> BalanceState:
        """Return an empty state, or raise JobError if a weight names an unknown task."""
        if unknown := [name for name in self.weights if name not in names]:
            raise JobError(
                f"The balance has weights for unknown tasks: {', '.join(unknown)}. The tasks are "
                f"{', '.join(names)}."
            )
        return {}

    def weigh(
        self, memory: BalanceState, moment: LossStatistics
    ) -> tuple[Sequence[float], BalanceState]:
        """Return the weights as Python floats, which avoids rounding them to float32."""
        return [self.weights.get(name, 1.0) for name in moment.names], memory


@dataclass(frozen=True)
class Uncertainty(LossWeighting):
    """Uncertainty weighting (Kendall et al. 2018), which minimises Σ exp(−sᵢ)·Lᵢ + sᵢ/2.

    The log variances s are trained as the parameter `balance.log_variance_M`.
    """

    def memory(self, names: tuple[str, ...]) -> BalanceState:
        """Start with s = 0, so that every weight is 1."""
        return {"log_variance_M": nn.Parameter(torch.zeros(len(names)))}

    def weigh(self, memory: BalanceState, moment: LossStatistics) -> tuple[Tensor, BalanceState]:
        """Weight each task by its inverse variance."""
        return (-memory["log_variance_M"]).exp(), memory

    def toll(self, memory: BalanceState) -> Tensor:
        """Return half the sum of s, which keeps the variances from growing without limit."""
        return memory["log_variance_M"].sum() / 2


@dataclass(frozen=True)
class DWA(LossWeighting):
    """Dynamic Weight Average (Liu et al. 2019), which favours the losses that recently fell least.

    The weights are M·softmax(r/T), where r is the ratio of a task's mean loss in the last two
    windows. The paper compares epochs, but agents share an epoch, so each agent uses windows of its
    own steps.

    Args:
        temperature: The temperature T. Higher values make the weights more equal.
        every: The length of a window in steps.
    """

    needs_all: ClassVar[bool] = True
    temperature: float = 2.0
    every: int = 100  # steps

    def memory(self, names: tuple[str, ...]) -> BalanceState:
        zero_M = torch.zeros(len(names))
        return {
            "sum_M": zero_M,
            "num_M": zero_M.clone(),
            "last_M": torch.full_like(zero_M, torch.nan),
            "ratio_M": torch.ones_like(zero_M),
        }

    def weigh(self, memory: BalanceState, moment: LossStatistics) -> tuple[Tensor, BalanceState]:
        """Return the weights, which are all 1 until two windows are complete."""
        weight_M = len(memory["ratio_M"]) * (memory["ratio_M"] / self.temperature).softmax(0)
        sum_M = memory["sum_M"] + moment.loss_M.nan_to_num()
        num_M = memory["num_M"] + ~moment.loss_M.isnan()
        if int(num_M.max()) < self.every:
            return weight_M, {**memory, "sum_M": sum_M, "num_M": num_M}
        last_M = torch.where(num_M > 0, sum_M / num_M, memory["last_M"])
        ratio_M = (last_M / memory["last_M"].clamp(min=MIN_LOSS)).nan_to_num(nan=1.0)
        new_window = {"sum_M": torch.zeros_like(sum_M), "num_M": torch.zeros_like(num_M)}
        return weight_M, {**new_window, "last_M": last_M, "ratio_M": ratio_M}


@dataclass(frozen=True)
class GradNorm(LossWeighting):
    """GradNorm (Chen et al. 2018), which balances gradient norms and favours tasks that lag behind.

    Each step descends Σ|λᵢ‖∇Lᵢ‖ − Ḡ·rᵢ^α|, where Ḡ is the mean weighted gradient norm and r is a
    loss relative to its first value, divided by the mean over the tasks.

    Args:
        alpha: The exponent α. Higher values favour lagging tasks more.
        rate: The step size of the weights, in units of Ḡ.
    """

    needs_all: ClassVar[bool] = True
    alpha: float = 1.5
    rate: float = 0.025

    def memory(self, names: tuple[str, ...]) -> BalanceState:
        return {"weight_M": torch.ones(len(names)), "first_M": torch.full((len(names),), torch.nan)}

    def weigh(self, memory: BalanceState, moment: LossStatistics) -> tuple[Tensor, BalanceState]:
        """Return the current weights, and a state with the weights for the next step."""
        weight_M = memory["weight_M"]
        first_M = torch.where(memory["first_M"].isnan(), moment.loss_M, memory["first_M"])
        seen_M = ~moment.loss_M.isnan()
        gradient_norm_M = torch.where(seen_M, moment.gradient_norm_M(), 0.0)
        lag_M = torch.where(seen_M, moment.loss_M / first_M.clamp(min=MIN_LOSS), 0.0)
        num_seen = seen_M.sum().clamp(min=1)
        weighted_norm_M = weight_M * gradient_norm_M
        mean_lag = lag_M.sum() / num_seen
        mean_norm = (weighted_norm_M.sum() / num_seen).clamp(min=MIN_LOSS)
        target_norm_M = mean_norm * (lag_M / mean_lag.clamp(min=MIN_LOSS)) ** self.alpha
        gradient_M = torch.where(
            seen_M, (weighted_norm_M - target_norm_M).sign() * gradient_norm_M / mean_norm, 0.0
        )
        new_weight_M = (weight_M - self.rate * gradient_M).clamp(min=1e-3)
        return weight_M, {
            "weight_M": len(new_weight_M) * new_weight_M / new_weight_M.sum(),
            "first_M": first_M,
        }


@dataclass(frozen=True)
class FAMO(LossWeighting):
    """Fast Adaptive Multitask Optimization (Liu et al. 2023), which equalises relative progress.

    The update is ξ ← ξ − β(δ + γξ), with λᵢ ∝ zᵢ/Lᵢ and z = softmax(ξ). Computing δ takes an extra
    forward pass on the previous batch, as in the paper. The losses must be positive.

    Args:
        rate: The step size β.
        decay: The weight decay γ.
    """

    needs_all: ClassVar[bool] = True
    rate: float = 0.025
    decay: float = 1e-3

    def memory(self, names: tuple[str, ...]) -> BalanceState:
        return {"logit_M": torch.zeros(len(names))}

    def weigh(self, memory: BalanceState, moment: LossStatistics) -> tuple[Tensor, BalanceState]:
        """Update ξ from the effect of the last step, and return the new weights."""
        logit_M = memory["logit_M"]
        share_M = logit_M.softmax(0)
        fall_M = -moment.log_loss_change_M().nan_to_num()
        delta_M = share_M * (fall_M - share_M @ fall_M)  # the softmax's Jacobian times the fall
        logit_M = logit_M - self.rate * (delta_M + self.decay * logit_M)
        unscaled_M = logit_M.softmax(0) / moment.loss_M.clamp(min=MIN_LOSS)
        unscaled_M = unscaled_M.nan_to_num()
        total = unscaled_M.sum().clamp(min=torch.finfo(unscaled_M.dtype).tiny)
        return len(unscaled_M) * unscaled_M / total, {"logit_M": logit_M}


@dataclass(frozen=True)
class Random(LossWeighting):
    """Random loss weighting (Lin et al. 2022), a baseline for learned weights.

    Each step uses M·softmax of normal numbers, drawn from the agent's own random state.
    """

    def memory(self, names: tuple[str, ...]) -> BalanceState:
        """Return a vector of ones, which records the number of tasks and the device."""
        return {"one_M": torch.ones(len(names))}

    def weigh(self, memory: BalanceState, moment: LossStatistics) -> tuple[Tensor, BalanceState]:
        one_M = memory["one_M"]
        return len(one_M) * torch.randn_like(one_M).softmax(0), memory


@dataclass(frozen=True)
class GradientConflictRule:
    """Combines the tasks' gradients on the trunk with an aggregation rule. Heads are unaffected.

    Args:
        law: The name of a rule in `coterie.combine`, such as "pcgrad" or "cagrad".
        options: Further keyword arguments of the rule.

    Raises:
        JobError: If the rule is unknown.

    >>> GradientConflictRule("cagrad", {"c": 0.4}).law
    'cagrad'
    """

    law: str = "upgrad"
    options: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if self.law not in RULES:
            raise JobError(f"Unknown conflict rule {self.law!r}. Use one of {', '.join(RULES)}.")

    def combine(self, rows: Sequence[Tensor]) -> Tensor:
        """Combine the gradients, scaled by their number so that the result replaces their sum."""
        return RULES[self.law](rows, [1.0] * len(rows), **self.options).mul_(len(rows))


Balance = LossWeighting | GradientConflictRule
WEIGHINGS: dict[str, type[LossWeighting]] = {
    "equal": FixedWeights,
    "uncertainty": Uncertainty,
    "dwa": DWA,
    "gradnorm": GradNorm,
    "famo": FAMO,
    "random": Random,
}


def resolve_balance(balance: str | Mapping[str, float] | Balance) -> Balance:
    """Convert a name or a mapping of weights to a balance.

    >>> resolve_balance("dwa"), resolve_balance({"digit": 2.0}), resolve_balance("pcgrad").law
    (DWA(temperature=2.0, every=100), FixedWeights(weights={'digit': 2.0}), 'pcgrad')
    """
    if isinstance(balance, LossWeighting | GradientConflictRule):
        return balance
    if isinstance(balance, Mapping):
        return FixedWeights(dict(balance))
    if balance in WEIGHINGS:
        return WEIGHINGS[balance]()
    if balance in RULES:
        return GradientConflictRule(balance)
    raise JobError(
        f"Unknown balance {balance!r}. Use one of {', '.join([*WEIGHINGS, *RULES])}, or give each "
        "task a weight."
    )

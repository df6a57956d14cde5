"""Weights λ of the tasks' losses in Σ λᵢLᵢ: fixed, trained, or derived from their progress.

All but `FixedWeights` and `Uncertainty` keep Σ λᵢ = M, so a learning rate tuned for the plain sum
still fits. The state of a weighting lies in the model and is saved with it: parameters of
`Uncertainty`, synchronised like all others, or buffers, which each agent keeps for itself like
those of batch normalisation.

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
from coterie.former_names import add_former_names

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
    """What a weighting may use in a step; NaN for tasks without samples in the batch."""

    names: tuple[str, ...]
    loss_M: Tensor  # of this batch, detached
    gradient_norm_M: Callable[[], Tensor]  # on the last weights of the trunk
    log_loss_change_M: Callable[[], Tensor]  # of the last batch, by the last step


@dataclass(frozen=True)
class LossWeighting(abc.ABC):
    """A way to weight losses: an immutable value, whose state the model holds."""

    needs_all: ClassVar[bool] = False  # whether it compares all tasks

    def memory(self, names: tuple[str, ...]) -> BalanceState:
        """The initial state; an nn.Parameter in it is trained by the optimizer."""
        return {}

    @abc.abstractmethod
    def weigh(
        self, memory: BalanceState, moment: LossStatistics
    ) -> tuple[Tensor | Sequence[float], BalanceState]:
        """λ of each task, (M,), and the new state."""

    def toll(self, memory: BalanceState) -> Tensor | float:
        """A penalty added to the weighted losses."""
        return 0.0


@dataclass(frozen=True)
class FixedWeights(LossWeighting):
    """Given weights; 1 for tasks without one.

    >>> FixedWeights({"digit": 0.5}).memory(("parity",))
    Traceback (most recent call last):
    coterie.errors.JobError: expected weights of parity, found one of digit; ...
    """

    weights: Mapping[str, float] = field(default_factory=dict)

    def memory(self, names: tuple[str, ...]) -> BalanceState:
        """No state; raises JobError for the weight of an unknown task."""
        if unknown := [name for name in self.weights if name not in names]:
            raise JobError(
                f"expected weights of {', '.join(names)}, found one of {', '.join(unknown)}; "
                "use the names of the tasks"
            )
        return {}

    def weigh(
        self, memory: BalanceState, moment: LossStatistics
    ) -> tuple[Sequence[float], BalanceState]:
        """The weights as floats, which unlike tensors are not rounded."""
        return [self.weights.get(name, 1.0) for name in moment.names], memory


@dataclass(frozen=True)
class Uncertainty(LossWeighting):
    """Σ exp(−sᵢ)·Lᵢ + sᵢ/2, with a trained log variance sᵢ for each task.

    Kendall et al. 2018, Multi-Task Learning Using Uncertainty to Weigh Losses. The parameter is
    balance.log_variance_M.
    """

    def memory(self, names: tuple[str, ...]) -> BalanceState:
        """s = 0, so every λ starts at 1."""
        return {"log_variance_M": nn.Parameter(torch.zeros(len(names)))}

    def weigh(self, memory: BalanceState, moment: LossStatistics) -> tuple[Tensor, BalanceState]:
        """The inverse variance of each task."""
        return (-memory["log_variance_M"]).exp(), memory

    def toll(self, memory: BalanceState) -> Tensor:
        """Half the sum of s; without it all variances would grow without limit."""
        return memory["log_variance_M"].sum() / 2


@dataclass(frozen=True)
class DWA(LossWeighting):
    """Higher weights for losses that fell less recently: λ = M·softmax(r/T), r a ratio of means.

    Liu et al. 2019, End-to-End Multi-Task Learning with Attention. The paper compares epochs; here
    windows of `every` steps of this agent are compared, because agents share an epoch.
    """

    needs_all: ClassVar[bool] = True
    temperature: float = 2.0
    every: int = 100  # steps

    def memory(self, names: tuple[str, ...]) -> BalanceState:
        """An empty window."""
        zero_M = torch.zeros(len(names))
        return {
            "sum_M": zero_M,
            "num_M": zero_M.clone(),
            "last_M": torch.full_like(zero_M, torch.nan),
            "ratio_M": torch.ones_like(zero_M),
        }

    def weigh(self, memory: BalanceState, moment: LossStatistics) -> tuple[Tensor, BalanceState]:
        """Weights by the ratio of the last window to the one before; 1 until there are two."""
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
    """Weights that equalise the tasks' gradient norms, corrected by their training progress.

    Chen et al. 2018, GradNorm. Each step descends Σ|λᵢ‖∇Lᵢ‖ − Ḡ·rᵢ^α| by `rate`, in units of Ḡ; r
    is a loss relative to its first value, divided by the mean over tasks.
    """

    needs_all: ClassVar[bool] = True
    alpha: float = 1.5
    rate: float = 0.025

    def memory(self, names: tuple[str, ...]) -> BalanceState:
        """Equal weights, and unknown first losses."""
        return {"weight_M": torch.ones(len(names)), "first_M": torch.full((len(names),), torch.nan)}

    def weigh(self, memory: BalanceState, moment: LossStatistics) -> tuple[Tensor, BalanceState]:
        """The present weights; the state holds those for the next step."""
        weight_M = memory["weight_M"]
        first_M = torch.where(memory["first_M"].isnan(), moment.loss_M, memory["first_M"])
        seen_M = ~moment.loss_M.isnan()
        gradient_norm_M = torch.where(seen_M, moment.gradient_norm_M(), 0.0)
        lag_M = torch.where(seen_M, moment.loss_M / first_M.clamp(min=MIN_LOSS), 0.0)
        num_seen = seen_M.sum().clamp(min=1)
        weighted_norm_M, mean_lag = weight_M * gradient_norm_M, lag_M.sum() / num_seen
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
    """Higher weights for losses whose logarithm the last step reduced less.

    Liu et al. 2023, FAMO: Fast Adaptive Multitask Optimization: ξ ← ξ − β(δ + γξ), λᵢ ∝ zᵢ/Lᵢ with
    z = softmax(ξ). δ needs the last batch's losses after the step: one more forward pass, as in the
    paper. Losses have to be positive.
    """

    needs_all: ClassVar[bool] = True
    rate: float = 0.025
    decay: float = 1e-3

    def memory(self, names: tuple[str, ...]) -> BalanceState:
        """ξ = 0."""
        return {"logit_M": torch.zeros(len(names))}

    def weigh(self, memory: BalanceState, moment: LossStatistics) -> tuple[Tensor, BalanceState]:
        """Weights after updating ξ by the effect of the last step."""
        logit_M = memory["logit_M"]
        share_M, fall_M = logit_M.softmax(0), -moment.log_loss_change_M().nan_to_num()
        delta_M = share_M * (fall_M - share_M @ fall_M)  # the softmax's Jacobian times the fall
        logit_M = logit_M - self.rate * (delta_M + self.decay * logit_M)
        unscaled_M = logit_M.softmax(0) / moment.loss_M.clamp(min=MIN_LOSS)
        unscaled_M = unscaled_M.nan_to_num()
        total = unscaled_M.sum().clamp(min=torch.finfo(unscaled_M.dtype).tiny)
        return len(unscaled_M) * unscaled_M / total, {"logit_M": logit_M}


@dataclass(frozen=True)
class Random(LossWeighting):
    """Random weights in each step: M·softmax of normal numbers.

    Lin et al. 2022, Reasonable Effectiveness of Random Weighting: a baseline for trained weights.
    Uses the agent's own random state.
    """

    def memory(self, names: tuple[str, ...]) -> BalanceState:
        """Ones, which hold the number of tasks and the device."""
        return {"one_M": torch.ones(len(names))}

    def weigh(self, memory: BalanceState, moment: LossStatistics) -> tuple[Tensor, BalanceState]:
        """M positive numbers whose sum is M."""
        one_M = memory["one_M"]
        return len(one_M) * torch.randn_like(one_M).softmax(0), memory


@dataclass(frozen=True)
class GradientConflictRule:
    """Combines the tasks' gradients on the trunk by an aggregation rule; heads keep their own.

    `law` names a rule of `coterie.combine`; `options` are its arguments besides rows and weights.

    >>> GradientConflictRule("cagrad", {"c": 0.4}).law
    'cagrad'
    """

    law: str = "upgrad"
    options: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if self.law not in RULES:
            raise JobError(f"expected one of {', '.join(RULES)} as law, found {self.law!r}")

    def combine(self, rows: Sequence[Tensor]) -> Tensor:
        """The combined row, times the number of rows, to replace their sum."""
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
    """A balance from its name, or fixed weights from a mapping; others unchanged.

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
        f"expected one of {', '.join([*WEIGHINGS, *RULES])} as balance, found {balance!r}; "
        "choose one, or give each task a weight"
    )


add_former_names(globals())

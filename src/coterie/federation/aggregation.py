"""The arithmetic of a round, which aggregates the checked updates and applies the result.

FedAvg: McMahan et al. 2017. FedNova: Wang et al. 2020. SCAFFOLD: Karimireddy et al. 2020.
FedBuff: Nguyen et al. 2022.

Shape suffixes: N shared values, P the parameters among them, M updates.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import astuple, dataclass, field
from functools import cached_property
from statistics import fmean
from typing import Any

import torch
from torch import Tensor

from coterie import combine
from coterie.config.federation import Federation
from coterie.federation.roster import Reputation
from coterie.federation.schedule import Schedule
from coterie.federation.shared_values import SharedLayout
from coterie.federation.validation import Caps, CheckedUpdate
from coterie.sync.outer_optimizers import Outer, OuterAdam, OuterOptimizer, OuterYogi
from coterie.training.serialization import pack_state, unpack_state
from coterie.types import Layout, StepContext

ADAPTIVE_LR = 0.03
STALENESS_EXPONENT = -0.5


@dataclass(frozen=True)
class Aggregation:
    """The algorithm, aggregation rule and learning-rate schedule of a federation."""

    settings: Federation
    layout: SharedLayout
    batch: int
    trusted_update: Callable[[FederationState], Tensor]  # of the owner's data, for FLTrust
    schedule: Schedule | None = None

    @cached_property
    def outer(self) -> OuterOptimizer:
        """The server's optimizer, which turns the aggregated update into a step."""
        adaptive = {"fedadam": OuterAdam, "fedyogi": OuterYogi}.get(self.settings.algorithm)
        lr = self.settings.server_lr
        return adaptive(lr or ADAPTIVE_LR) if adaptive else Outer(lr or 1.0)

    def first_state(self, values_N: Tensor) -> FederationState:
        """Return the state before the first round."""
        num = self.layout.num_parameters
        memory = self.outer.init(Layout(("parameters",), ((num,),)), values_N)
        control_P = torch.zeros(num) if self.settings.algorithm == "scaffold" else None
        return FederationState(values_N, outer_memory=memory, control_P=control_P)

    def apply(
        self, state: FederationState, updates: Mapping[str, CheckedUpdate], caps: Caps
    ) -> None:
        """Aggregate the updates and end the round. Their order of arrival does not matter."""
        ordered = [updates[name] for name in sorted(updates)]
        num = self.layout.num_parameters
        weight_M = [min(update.num_samples, caps.num_samples) for update in ordered]
        steps_M = [self.settings.num_steps(update.num_samples, self.batch) for update in ordered]
        rows = [self._row(update, caps, state.round + 1) for update in ordered]
        if self.settings.algorithm == "fednova":
            planned = fmean([self.settings.num_steps(w, self.batch) for w in weight_M], weight_M)
            rows = [row_P * (planned / steps) for row_P, steps in zip(rows, steps_M, strict=True)]
        if state.control_P is not None:
            # What each guest adds to its own control variate follows from its update.
            weight_M = [1.0] * len(rows)
            drift_P = combine.mean([r / s for r, s in zip(rows, steps_M, strict=True)], weight_M)
            state.control_P = state.control_P.lerp(drift_P, len(rows) / self.settings.num_guests)
        trusted_N = self.trusted_update(state) if self.settings.rule == "fltrust" else None
        if trusted_N is None:
            parts = [self._by_rule(rows, weight_M), self._statistics(ordered, caps.statistics_norm)]
        else:
            parts = [combine.fltrust(rows, weight_M, trusted_N[:num]), trusted_N[num:]]
        self.step(state, torch.cat(parts))
        state.counted |= {name: (u.round, caps.clip_factor(u)) for name, u in updates.items()}

    def step(self, state: FederationState, update_N: Tensor) -> None:
        """Apply an aggregated update to the model, and end the round."""
        num = self.layout.num_parameters
        step_P, state.outer_memory = self.outer.update(
            update_N[:num], state.outer_memory, StepContext(state.round)
        )
        state.values_N = state.values_N - torch.cat([step_P, update_N[num:]])
        for part in self.layout.variances:
            state.values_N[part].abs_()
        state.round += 1

    def _row(self, update: CheckedUpdate, caps: Caps, round_number: int) -> Tensor:
        """Return the parameters of an update, clipped, and discounted if it is stale."""
        discount: float = (1 + round_number - update.round) ** STALENESS_EXPONENT
        factor = caps.clip_factor(update) * discount
        row_P = update.values_N[: self.layout.num_parameters]
        return row_P if factor == 1 else row_P * factor

    def _by_rule(self, rows: Sequence[Tensor], weight_M: Sequence[float]) -> Tensor:
        rule = self.settings.rule
        faulty = self.settings.faulty
        if rule == "mean":
            return combine.mean(rows, weight_M)
        equal_M = [1.0] * len(rows)  # a robust rule must not trust a guest's weight
        # Otherwise a guest could hold up every round by staying away.
        if rule == "median" or len(rows) < self.settings.rule_min_updates:
            return combine.median(rows, equal_M)
        if rule == "centred-clip":
            return combine.centred_clip(rows, equal_M)
        if rule == "trimmed-mean":
            return combine.trimmed_mean(rows, equal_M, faulty)
        return combine.multi_krum(rows, equal_M, faulty, keep=1 if rule == "krum" else None)

    def _statistics(self, updates: Sequence[CheckedUpdate], cap: float) -> Tensor:
        """Return the median of the running statistics.

        They are clipped separately from the parameters, because they have the scale of the data.
        """
        num = self.layout.num_parameters
        if num == self.layout.size:
            return torch.empty(0)
        rows = [u.values_N[num:] * min(1.0, cap / (u.statistics_norm or 1.0)) for u in updates]
        return combine.median(rows, [1.0] * len(rows))


@dataclass
class FederationState:
    """The state after `round` rounds, from which a run resumes bit for bit.

    >>> import torch
    >>> state = FederationState(torch.ones(1), reputations={"ann": Reputation(strikes=2)})
    >>> FederationState.from_bytes(state.to_bytes()) == state
    True
    """

    values_N: Tensor
    round: int = 0
    outer_memory: Any = None
    control_P: Tensor | None = None  # SCAFFOLD's mean change in one local step
    # By guest: its last round that counted, and the factor by which that update was clipped.
    counted: dict[str, tuple[int, float]] = field(default_factory=dict)
    # By guest: the sizes of its newest update. The caps are medians of these.
    sizes: dict[str, tuple[float, int, float]] = field(default_factory=dict)
    size_lrs: dict[str, float] = field(default_factory=dict)  # the scheduled rates behind `sizes`
    reputations: dict[str, Reputation] = field(default_factory=dict)  # only of refused guests

    def to_bytes(self) -> bytes:
        """Serialise the state in the safetensors format."""
        reputations = {name: astuple(each) for name, each in self.reputations.items()}
        return pack_state({**vars(self), "reputations": reputations})

    @classmethod
    def from_bytes(cls, data: bytes) -> FederationState:
        """Read what `to_bytes` wrote."""
        fields = unpack_state(data)
        reputations = {name: Reputation(*each) for name, each in fields["reputations"].items()}
        return cls(**{**fields, "reputations": reputations})

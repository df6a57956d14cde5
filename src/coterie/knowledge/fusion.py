"""Parameter fusion, in which a student moves towards the mean of its and its teachers' parameters.

Legend of shape suffixes: N parameters, K shared parameters, M tables of values.
"""

from __future__ import annotations

import fnmatch
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

import torch
from torch import Tensor

from coterie import combine
from coterie.errors import CoterieError, KnowledgeUpdateError
from coterie.knowledge.knowledge_update import KnowledgeUpdate
from coterie.knowledge.student import Student
from coterie.knowledge.transfer_method import ParameterChange, create_update
from coterie.types import Layout

AggregationFunction = Callable[[Sequence[Tensor], Sequence[float]], Tensor]


class AlphaPolicy(Protocol):
    """Decides how far a student moves towards the mean."""

    def towards(self, mean_N: Tensor, student: Student) -> Tensor:
        """Return the student's new parameters, which lie between its own and `mean_N`."""


@dataclass(frozen=True)
class FixedAlpha:
    """Moves each parameter a fixed fraction of the way to the mean.

    Args:
        by_pattern: The fraction for each pattern of parameter names. The first match counts, and
            parameters without a match do not move.

    Raises:
        KnowledgeUpdateError: If a fraction is not between 0 and 1.

    >>> FixedAlpha({"trunk.0.*": 1.0, "*": 0.25}).of("trunk.2.weight")
    0.25
    """

    by_pattern: Mapping[str, float]

    def __post_init__(self) -> None:
        for pattern, alpha in self.by_pattern.items():
            if not 0 <= alpha <= 1:
                raise KnowledgeUpdateError(
                    f"The alpha for {pattern} must be between 0 and 1, but is {alpha}. An alpha of "
                    "1 moves all the way to the mean."
                )

    def of(self, name: str) -> float:
        """Return the fraction for a parameter."""
        found = (a for p, a in self.by_pattern.items() if fnmatch.fnmatchcase(name, p))
        return next(found, 0.0)

    def towards(self, mean_N: Tensor, student: Student) -> Tensor:
        """Return the new parameters, or raise KnowledgeUpdateError if no pattern matches any."""
        names = student.layout.names
        local_params_N = student.vector()
        if not any(fnmatch.filter(names, pattern) for pattern in self.by_pattern):
            raise KnowledgeUpdateError(
                f"No parameter matches {', '.join(self.by_pattern)}. Use a pattern for names such "
                f"as {names[0]}."
            )
        for name, where in student.layout.slices():
            local_params_N[where] += self.of(name) * (mean_N[where] - local_params_N[where])
        return local_params_N


@dataclass(frozen=True)
class LearnedAlpha:
    """Chooses, layer by layer, the fractions that do best on the student's held-out samples.

    It first chooses one fraction for all layers, and then improves one layer at a time. The same
    samples later judge the result, so `FixedAlpha` is safer if there are few of them.

    Args:
        shares: The fractions to try.
        by_layer: The number of sweeps over the layers. With 0, all layers use the same fraction.

    >>> LearnedAlpha().shares
    (0.0, 0.25, 0.5, 0.75, 1.0)
    """

    shares: tuple[float, ...] = (0.0, 0.25, 0.5, 0.75, 1.0)
    by_layer: int = 1

    def towards(self, mean_N: Tensor, student: Student) -> Tensor:
        """Return the best parameters that were tried, and leave the student unchanged."""
        local_params_N = student.vector()
        direction_N = mean_N - local_params_N
        share_N = torch.zeros_like(local_params_N)
        try:
            best_share_N = self._choose_share(
                [slice(None)], share_N, local_params_N, direction_N, student
            )
            layers = [
                layer
                for layer in _layer_slices(student.layout)
                if any(bool(direction_N[where].any()) for where in layer)
            ]
            for _ in range(self.by_layer):
                for where in layers:
                    best_share_N = self._choose_share(
                        where, best_share_N, local_params_N, direction_N, student
                    )
        finally:
            student.place(local_params_N)
        return local_params_N + best_share_N * direction_N

    def _choose_share(
        self,
        slices: list[slice],
        share_N: Tensor,
        local_params_N: Tensor,
        direction_N: Tensor,
        student: Student,
    ) -> Tensor:
        best_share_N = share_N
        best_utility = _utility(student, local_params_N + share_N * direction_N)
        for share in self.shares:
            trial_share_N = share_N.clone()
            for part in slices:
                trial_share_N[part] = share
            utility = _utility(student, local_params_N + trial_share_N * direction_N)
            if utility > best_utility:
                best_share_N = trial_share_N
                best_utility = utility
        return best_share_N


@dataclass(frozen=True)
class ParameterFusion:
    """Moves shared parameters towards their mean m over student and teachers: θ ← θ + α(m − θ).

    All students must start from the same initial weights.

    Args:
        alpha: The fraction α, a fraction for each pattern of names, or `LearnedAlpha()`.
        part: The pattern of the shared parameters. The default keeps the heads private.
        law: The aggregation rule that computes m, such as `combine.mean` or the robust
            `combine.median`. Its weights are samples times trust.
        name: The name of the method in updates and events.
        lasts_steps: The number of steps for which an update stays active. 0 applies it once,
            because the teacher's parameters keep changing.

    Raises:
        KnowledgeUpdateError: If `alpha` is not between 0 and 1.

    >>> ParameterFusion(0.5).name, ParameterFusion({"trunk.0.*": 1.0}).part
    ('parameters', 'trunk.*')
    """

    alpha: float | Mapping[str, float] | AlphaPolicy = 1.0
    part: str = "trunk.*"
    law: AggregationFunction = combine.mean
    name: str = "parameters"
    lasts_steps: int = 0

    def __post_init__(self) -> None:
        if isinstance(self.alpha, int | float):
            object.__setattr__(self, "alpha", FixedAlpha({"*": float(self.alpha)}))
        elif isinstance(self.alpha, Mapping):
            object.__setattr__(self, "alpha", FixedAlpha(dict(self.alpha)))

    def teach(self, teacher: Student) -> KnowledgeUpdate:
        """Create an update with the teacher's shared parameters."""
        shared = self._shared_layout(teacher)
        views = teacher.layout.views(self._contribution(teacher).float())
        arrays = {name: views[name] for name in shared.names}
        return create_update(teacher, self.name, arrays)

    def check(self, update: KnowledgeUpdate, student: Student) -> None:
        """Reject parameters whose names or shapes differ from the student's."""
        shared = self._shared_layout(student)
        names = tuple(sorted(update.arrays))
        received = Layout(names, tuple(tuple(update.arrays[name].shape) for name in names))
        if difference := shared.difference(received):
            raise KnowledgeUpdateError(
                f"The parameters of {student.name} differ from those of "
                f"{update.teacher}{difference}. Share prototypes or labels instead."
            )

    def integrate(
        self, updates: Sequence[KnowledgeUpdate], weights: Sequence[float], student: Student
    ) -> ParameterChange:
        """Return the student's new parameters as a change."""
        assert not isinstance(self.alpha, float | int | Mapping)
        shared = self._shared_layout(student)
        own_K = _flatten(student.layout.views(self._contribution(student)), shared)
        rows = [own_K, *(_flatten(update.arrays, shared).to(own_K) for update in updates)]
        counts = [float(student.num_samples), *weights]
        try:
            mean_K = self.law(rows, counts if any(counts) else [1.0] * len(rows))
        except CoterieError as error:
            raise KnowledgeUpdateError(f"The parameters cannot be combined: {error}") from error
        mean_N = student.vector().clone()
        for name, part in shared.views(mean_K).items():
            student.layout.views(mean_N)[name].copy_(part)
        return ParameterChange(self.alpha.towards(mean_N, student))

    def _contribution(self, student: Student) -> Tensor:
        return student.vector()

    def _shared_layout(self, student: Student) -> Layout:
        try:
            return student.layout.select(self.part)
        except CoterieError as error:
            raise KnowledgeUpdateError(f"{student.name}: {error}") from error


@dataclass(frozen=True, kw_only=True)
class OuterStepFusion(ParameterFusion):
    """Parameter fusion with an outer step size, which makes up for stale updates.

    Students do not wait for each other. If the other updates in a mean of n are one interval old,
    the group advances at 1 / (2 − 1/n) of its speed, so each student scales its progress by that
    divisor. Outer momentum would diverge under the same delay.
    """

    start_N: Tensor  # the student's parameters after its last exchange
    group_size: int

    def _contribution(self, student: Student) -> Tensor:
        return self.start_N.lerp(student.vector(), 2 - 1 / self.group_size)


def visited_mean(values: Sequence[Tensor], visits: Sequence[Tensor]) -> Tensor:
    """Average Q-tables, weighting each value by its number of visits.

    A value that only one agent has visited stays unchanged, and an unvisited one gets the plain
    mean.

    >>> a, b = torch.tensor([4.0, 1.0, 2.0]), torch.tensor([0.0, 3.0, 4.0])
    >>> visited_mean([a, b], [torch.tensor([3.0, 1.0, 0.0]), torch.tensor([0.0, 1.0, 0.0])])
    tensor([4., 2., 3.])
    """
    values_M = torch.stack(list(values))
    visits_M = torch.stack(list(visits))
    total = visits_M.sum(0)
    weighted = (values_M * visits_M).sum(0) / total.clamp(min=1e-12)
    return torch.where(total > 0, weighted, values_M.mean(0))


def _flatten(arrays: Mapping[str, Tensor], layout: Layout) -> Tensor:
    return torch.cat([arrays[name].reshape(-1) for name in layout.names])


def _layer_slices(layout: Layout) -> list[list[slice]]:
    """Return the slices of each module's own parameters, in the order of the layout."""
    slices: dict[str, list[slice]] = {}
    for name, where in layout.slices():
        slices.setdefault(name.rpartition(".")[0], []).append(where)
    return list(slices.values())


def _utility(student: Student, vector_N: Tensor) -> float:
    student.place(vector_N)
    utility_S = student.held_out()
    mean = float(utility_S.mean()) if utility_S.numel() else -math.inf
    return mean if math.isfinite(mean) else -math.inf

"""Finds the parameters that have no gradient on any agent, when the exchange hides this.

A plain sum preserves the marks that `training.parameter_vector` sets for missing gradients. Codecs
and aggregation rules lose them, so the agents compare separately whenever a parameter's combined
gradient is zero. The shape suffix K stands for the shared parameters.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from torch import Tensor

from coterie.agents.group.member import GroupMember
from coterie.agents.group.round_state import Agreement, Contribution
from coterie.agents.runtime import effects
from coterie.sync import fragments
from coterie.sync.collective_ops import Collective
from coterie.types import Layout


def find_missing(member: GroupMember, round_number: int, update_N: Tensor) -> tuple[str, ...]:
    """Return the shared parameters without a gradient, unless the result will show them anyway."""
    strategy = member.active_strategy
    if not strategy.hides_missing_gradients:
        return ()
    shared = strategy.shared(member.layout, round_number)
    return tuple(
        name
        for name, first in _first_values(fragments.take(update_N, member.layout, shared), shared)
        if first == 0 and math.copysign(1, first) < 0
    )


def own_missing(member: GroupMember, contribution: Contribution) -> list[str]:
    """Return the shared parameters that have no gradient in this agent's contribution."""
    if contribution.missing is not None:
        return list(contribution.missing)
    return list(find_missing(member, contribution.work.round, contribution.update_N))


def with_missing(
    member: GroupMember,
    contribution: Contribution,
    collective: Collective[Agreement],
) -> Collective[Agreement]:
    """Run an exchange, and then mark the zero gradients that are missing on all agents."""
    strategy = member.active_strategy
    agreed, memory = yield from collective
    shared = strategy.shared(member.layout, contribution.work.round)
    spans = dict(shared.slices())
    zero = [
        name
        for name, first in _first_values(agreed.vector_K, shared)
        if not first and not agreed.vector_K[spans[name]].any()
    ]
    if zero:
        missing = set(own_missing(member, contribution) if contribution.weight > 0 else zero)
        num_present = agreed.vector_K.new_tensor([float(name not in missing) for name in zero])
        if strategy.exchange.has_consensus:  # so that all agents have found the same zeros
            num_present = yield effects.AllReduce(num_present)
        names = [name for name, num in zip(zero, num_present.tolist(), strict=True) if not num]
        mark_missing(agreed.vector_K, shared, names)
    return agreed, memory


def mark_missing(agreed_K: Tensor, shared: Layout, names: Iterable[str]) -> None:
    """Mark these parameters as having no gradient."""
    spans = dict(shared.slices())
    for name in names:
        agreed_K[spans[name]][:1] = -0.0


def _first_values(vector_K: Tensor, shared: Layout) -> list[tuple[str, float]]:
    """Return the name and the first value of each non-empty parameter."""
    starts = {name: span.start for name, span in shared.slices() if span.start < span.stop}
    return list(zip(starts, vector_K[list(starts.values())].tolist(), strict=True))

"""Compares an agent's own update with the combined one, so that outliers can be detected.

Shape suffixes: N trainable parameters, K the part of them that a round shares.
"""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor

from coterie.agents.group.member import GroupMember
from coterie.agents.group.round_state import Contribution, RoundWork
from coterie.sync import fragments

UpdateNorms = tuple[float, float, float, float, float]  # see RoundReport


def update_norms(
    member: GroupMember,
    work: RoundWork,
    own: Contribution | None,
    agreed_K: Tensor,
    weights: Mapping[str, float],
) -> UpdateNorms | None:
    """Compare this agent's update with the result. Call it before the result is applied.

    If `own` is None, the update is the gradient that is stored in the parameters.

    Returns:
        The squared norms of the update and of the result, their dot product, the agent's samples,
            and its fraction of the total weight. None if the two cannot be compared.
    """
    strategy, layout = member.active_strategy, member.layout
    if not strategy.exchange.has_consensus or not work.num_samples:
        return None
    shared = strategy.shared(layout, work.round)
    counted = {name: weight for name, weight in weights.items() if weight > 0}
    if agreed_K.shape != (shared.size,) or member.name not in counted:
        return None
    if own is None:
        square, product = member.learner.trained.gradient_products(agreed_K)
    elif own.missing is not None and strategy.codec is not None:
        square = product = 0.0
        for where, sent in strategy.codec.decode_slices(own.payload, agreed_K, own.ctx):
            square += float(sent.dot(sent))
            product += float(sent.dot(agreed_K[where]))
    else:
        own_K = fragments.take(own.update_N, layout, shared)
        square, product = float(own_K.dot(own_K)), float(own_K.dot(agreed_K))
    weight_fraction = (
        counted[member.name] / sum(counted.values())
        if strategy.exchange.weighted
        else 1 / len(counted)
    )
    return square, float(agreed_K.dot(agreed_K)), product, float(work.num_samples), weight_fraction

"""Finds an agent with an abnormally large gradient, loss or update before a round is applied.

After a short round, the agents compare their values only if the result is a record, so an ordinary
step costs no round trip. An outlier's samples count, since they may be the cause.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor

from coterie.cluster.transport.control.messages import GradientsChecked
from coterie.rounds.agents.group.member import GroupMember
from coterie.rounds.agents.group.round_state import Contribution, RoundWork
from coterie.rounds.agents.runtime import effects
from coterie.rounds.agents.runtime.effects import EffectGenerator
from coterie.sync import fragments
from coterie.sync.exchange import Reduce
from coterie.training.outliers import (
    Mean,
    Sizes,
    Verdict,
    largest_gradient,
    largest_value,
    total_norm,
)

WEIGHTED_MEANS = (Reduce(), Reduce(transport="server"))
MIN_JUDGED_STEPS = 8  # A round with this many local steps can afford a round trip.

Parts = Iterable[tuple[slice, Tensor]]


def is_judged(member: GroupMember) -> bool:
    """Return whether the group takes a weighted mean of updates that should be alike."""
    strategy = member.active_strategy
    is_plain = strategy.worker_grouping is None and not strategy.has_secret_noise
    return member.judges_updates and is_plain and strategy.exchange in WEIGHTED_MEANS


def describe(member: GroupMember, work: RoundWork, own_parts: Parts) -> Tensor:
    """Return this agent's row of sizes. `own_parts` is its update."""
    strategy = member.active_strategy
    parts = (part for _, part in own_parts)  # Together, they may be too large to keep.
    sizes = Sizes(loss=work.loss_sum / max(1, work.num_samples))
    if not strategy.has_local_steps:
        sizes = sizes._replace(gradient=float(total_norm(total_norm([each]) for each in parts)))
    elif values := [largest_value(each) for each in parts]:
        gradient = largest_gradient(work.gradient_norms)
        sizes = sizes._replace(gradient=gradient, update=float(torch.stack(values).max()))
    if not strategy.overlap:
        sizes = sizes._replace(buffers=member.buffers.change())
    weight = member.learner.stated_weight or work.num_samples
    if work.skip_reason or work.is_step_skipped or not work.num_samples:
        weight = 0
    return member.size_history.describe(work.round, sizes, weight, work.num_steps)


def find_outliers(
    member: GroupMember, work: RoundWork, size: float, own_parts: Parts, kind: str = "update"
) -> EffectGenerator[Verdict | None]:
    """Return a verdict if a mean of some `kind`, whose largest value is `size`, has an outlier.

    All agents of the group call this with the same size. `own_parts` is read only if needed.
    """
    history = member.size_history
    mean = Mean(kind, (member.membership.version, member.strategy), work.round, size)
    # Adam hides a faulty gradient in an update of the usual size.
    is_long = member.active_strategy.steps_per_sync >= MIN_JUDGED_STEPS
    if not (is_long or history.is_suspect(mean)):
        return None
    rows = yield effects.AllGather(describe(member, work, own_parts))
    verdict = history.judge(torch.stack(rows), member.membership.members.index(member.name))
    work.is_judged = True
    history.add_mean(mean)
    return verdict if min(verdict.factors) < 1 else None


def report_slopes(member: GroupMember) -> EffectGenerator[None]:
    """Report new gradient checks at once, so that a faulty agent is stopped within its round."""
    check = member.learner.gradient_check
    if check.slopes:
        slopes, check.slopes = tuple(check.slopes), []
        yield effects.SendMessage(GradientsChecked(slopes=slopes))


def update_parts(member: GroupMember, own: Contribution, like_K: Tensor | None = None) -> Parts:
    """Yield the shared values of a contribution in parts, with their positions."""
    strategy = member.active_strategy
    shared = strategy.shared(member.layout, own.work.round)
    if own.missing is not None and strategy.codec is not None:
        like_K = own.update_N[: shared.size] if like_K is None else like_K
        yield from strategy.codec.decode_slices(own.payload, like_K, own.ctx)
    else:
        yield slice(None), fragments.take(own.update_N, member.layout, shared)

"""Judges the agents' updates of a fixed round, before its result is applied.

After a short round, the agents compare their updates only if the result is the largest so far, so
an ordinary step costs no round trip. An outlier's samples count, since they may be the cause.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor

from coterie.agents.group.member import GroupMember
from coterie.agents.group.round_state import Contribution, RoundWork
from coterie.agents.runtime import effects
from coterie.agents.runtime.effects import EffectGenerator
from coterie.sync import fragments
from coterie.sync.exchange import Reduce
from coterie.training.outliers import Verdict, largest_value

WEIGHTED_MEAN = Reduce()
MIN_JUDGED_STEPS = 8  # A round with this many local steps can afford a round trip.


def is_judged(member: GroupMember) -> bool:
    """Return whether the group takes a weighted mean of updates that should be alike."""
    strategy = member.active_strategy
    if not member.membership.judges_updates or len(member.membership.members) < 2:
        return False
    is_plain = strategy.worker_grouping is None and not strategy.has_secret_noise
    return is_plain and strategy.exchange == WEIGHTED_MEAN


def find_outliers(
    member: GroupMember, work: RoundWork, size: float, own_parts: Iterable[tuple[slice, Tensor]]
) -> EffectGenerator[Verdict | None]:
    """Return a verdict if a result whose largest value is `size` includes an outlier.

    All agents of the group call this with the same size. `own_parts` is read only if needed.
    """
    history = member.size_history
    version = member.membership.version
    # Adam hides a faulty gradient in an update of the usual size, but the loss shows it.
    is_long = member.active_strategy.steps_per_sync >= MIN_JUDGED_STEPS
    if not (is_long or history.is_record(version, size)):
        return None
    sizes = [largest_value(part) for _, part in own_parts]
    own_size = float(torch.stack(sizes).max()) if sizes else 0.0
    loss = work.loss_sum / max(1, work.num_samples)
    num_samples = 0 if work.skip_reason else work.num_samples
    rows = yield effects.AllGather(history.describe(own_size, loss, num_samples, work.num_steps))
    verdict = history.judge(torch.stack(rows), member.membership.members.index(member.name))
    if min(verdict.factors) < 1:
        return verdict
    history.add_result(version, size)
    return None


def update_parts(
    member: GroupMember, own: Contribution, like_K: Tensor
) -> Iterable[tuple[slice, Tensor]]:
    """Yield the shared values of a contribution in parts, with their positions."""
    strategy = member.active_strategy
    if own.missing is not None and strategy.codec is not None:
        yield from strategy.codec.decode_slices(own.payload, like_K, own.ctx)
    else:
        shared = strategy.shared(member.layout, own.work.round)
        yield slice(None), fragments.take(own.update_N, member.layout, shared)

"""Averages the buffers that training changes.

All members run the same collective operations after a round, and none where no buffer changes.
"""

from __future__ import annotations

from coterie.agents.group.member import GroupMember
from coterie.agents.group.round_state import RoundWork
from coterie.agents.runtime import effects


def average_buffers(member: GroupMember, work: RoundWork) -> effects.EffectGenerator[None]:
    """Set buffers that members changed in a round to their mean, weighted by samples.

    Not where members are meant to differ, do not wait for each other, or add secret noise.
    """
    buffers, strategy = member.buffers, member.active_strategy
    exchange = strategy.exchange
    are_separate = exchange.asynchronous or exchange.quorum or exchange.transport == "server"
    if not len(buffers) or len(member.membership.members) < 2 or are_separate:
        return
    if strategy.overlap or strategy.has_secret_noise or not exchange.has_consensus:
        return
    num_rounds = work.round - buffers.first_round
    if num_rounds & (num_rounds - 1) == 0:  # 1, 2, 4 ...: constant ones soon cost nothing
        counts_B = yield effects.AllReduce(buffers.have_changed())
        buffers.learned = counts_B.nonzero().flatten().tolist()
    if buffers.learned:
        weight = work.shares.sample_weights.get(member.name, 0.0)
        weight = max(1.0, weight)  # a pipeline's stage may have no samples of its own
        buffers.load_means((yield effects.AllReduce(buffers.weighted(weight))))

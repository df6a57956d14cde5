"""Averages the buffers that training changes, such as BatchNorm's running statistics.

All agents run the same collective operations after a round, and none if no buffer changes.
"""

from __future__ import annotations

from coterie.agents.group.member import GroupMember
from coterie.agents.group.round_state import RoundWork
from coterie.agents.runtime import effects


def average_buffers(member: GroupMember, work: RoundWork) -> effects.EffectGenerator[None]:
    """Set each buffer that changed in a round to its mean over the agents, weighted by samples.

    Buffers are not averaged with a parameter server, an overlapped exchange, noise, or a strategy
    whose agents are meant to differ, such as gossip.
    """
    buffers, strategy = member.buffers, member.active_strategy
    exchange = strategy.exchange
    are_separate = exchange.asynchronous or exchange.quorum or exchange.transport == "server"
    if not len(buffers) or len(member.membership.members) < 2 or are_separate:
        return
    if strategy.overlap or strategy.has_secret_noise or not exchange.has_consensus:
        return
    num_rounds = work.round - buffers.first_round
    if num_rounds & (num_rounds - 1) == 0:  # rounds 1, 2, 4, ..., so constant buffers cost little
        counts_B = yield effects.AllReduce(buffers.have_changed())
        buffers.learned = counts_B.nonzero().flatten().tolist()
    if buffers.learned:
        weight = work.shares.sample_weights.get(member.name, 0.0)
        weight = max(1.0, weight)  # a pipeline's stage may have no samples of its own
        buffers.load_means((yield effects.AllReduce(buffers.weighted(weight))))

"""Members of a large model confirm that they have a result, so that none has to keep it.

A result is otherwise kept for a member that missed it, beside all vectors of the next round. Who
has joined the confirmation commits the round, whether the confirmation ends or is aborted.
"""

from __future__ import annotations

import torch

from coterie.agents.group.member import NO_RESULT, GroupMember
from coterie.agents.runtime import effects
from coterie.errors import Aborted
from coterie.sync.large_vectors import confirms_results


def confirm_result(member: GroupMember) -> effects.EffectGenerator[Aborted | None]:
    """Wait until all members have the result that this one has; the error if that is aborted."""
    if confirms_results(member.active_strategy, member.layout) and member.membership.members[1:]:
        try:
            yield effects.AllReduce(torch.zeros(1))
        except Aborted as abort:
            member.learner.abandon_send_buffers()  # the result may lie in one
            return abort
    return None


def forget_confirmed(member: GroupMember, abort: Aborted | None) -> None:
    """After the commit: let go of a result that all have, or raise why that is not known."""
    if abort is not None:
        raise abort
    if confirms_results(member.active_strategy, member.layout):
        member.last_result = NO_RESULT

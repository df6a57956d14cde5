"""Collective operations that a script runs in the middle of a training step.

The worker waits for the script's gradient meanwhile, so the script's thread can use its transport.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor

from coterie.agents.group.member import GroupMember
from coterie.agents.runtime import effects
from coterie.errors import Aborted


class StepCollectives:
    """Sums tensors over the agents of a step. All of them must make the same calls."""

    def __init__(self, member: GroupMember, execute: Callable[[Any], Any]) -> None:
        self.member = member
        self._execute = execute
        self._aborted_version = 0  # of the last group in which a sum failed

    @property
    def has_peers(self) -> bool:
        """Whether other agents are computing the same step."""
        member = self.member
        is_intact = member.membership.version > self._aborted_version
        is_common = member.is_computing and member.active_strategy.has_common_steps
        return is_intact and is_common and len(member.membership.members) > 1

    def sum(self, tensor: Tensor) -> Tensor:
        """Return the sum over all agents, or the tensor itself if there are no peers.

        If an agent fails, the script finishes the step on its own values. The next group discards
        that gradient and repeats the step.
        """
        if not self.has_peers:
            return tensor
        # After a failure, streamed gradients could be mistaken for the sums that were left out.
        self.member.learner.edits_gradients = True
        vector_N = tensor.detach().flatten().to("cpu", copy=True)
        began_s = self._execute(effects.Now())
        try:
            total_N: Tensor = self._execute(effects.SumWithinStep(vector_N))
        except Aborted:
            self._aborted_version = self.member.membership.version
            return tensor
        finally:
            self.member.waited_s += self._execute(effects.Now()) - began_s
        return total_N.view(tensor.shape).to(tensor.device)

"""Collective operations that a script runs within a training step, or between two epochs.

The worker waits for the script meanwhile, so the script's thread can use its transport.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, cast

from torch import Tensor

from coterie.errors import Aborted
from coterie.rounds.agents.group.member import GroupMember
from coterie.rounds.agents.runtime import effects

TRAINING, EVALUATION = range(2)  # the topics of messages


@dataclass(frozen=True)
class Peers:
    """The agents that pass through a step together."""

    rank: int
    num: int
    sum: Callable[[Tensor], Tensor]  # returns its argument once an agent has failed
    exchange: Callable[[bytes], list[bytes]]  # returns the others' bytes, or none after a failure


@dataclass(frozen=True)
class EvaluationPeers:
    """The other agents between two epochs. They may be anywhere in their scripts."""

    names: tuple[str, ...]
    send: Callable[[bytes], None]
    receive: Callable[[str, float], bytes | None]  # None after the time-out, or after a failure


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
        is_common = member.is_computing and member.active_strategy.has_common_steps
        return self._is_intact() and is_common and len(member.membership.members) > 1

    def _is_intact(self) -> bool:
        return self.member.membership.version > self._aborted_version

    def peers(self) -> Peers | None:
        """Return the agents that pass through the same step, even if each takes a local step."""
        member = self.member
        members = member.membership.members
        if not (member.is_computing and self._is_intact() and len(members) > 1):
            return None
        # Another agent may have taken the local steps of a round in an earlier group.
        is_new = member.committed_round >= member.last_valid_round
        strategy = member.active_strategy
        if not (strategy.has_common_steps or (strategy.is_in_lockstep and is_new)):
            return None
        return Peers(members.index(member.name), len(members), self._sum, self._exchange)

    def evaluation_peers(self) -> EvaluationPeers | None:
        """Return the agents with which this one has ended an epoch."""
        member = self.member
        if member.name not in member.membership.members or not (others := self._others()):
            return None

        def send(data: bytes) -> None:
            with suppress(Aborted):  # The worker learns of the failure in its next round.
                self._execute(effects.SendToOthers(EVALUATION, data))

        def receive(name: str, timeout_s: float) -> bytes | None:
            with suppress(Aborted):
                return cast(
                    bytes | None, self._execute(effects.ReceiveFrom(name, EVALUATION, timeout_s))
                )
            return None

        return EvaluationPeers(others, send, receive)

    def _others(self) -> tuple[str, ...]:
        return tuple(name for name in self.member.membership.members if name != self.member.name)

    def sum(self, tensor: Tensor) -> Tensor:
        """Return the sum over all agents, or the tensor itself if there are no peers.

        If an agent fails, the script finishes the step on its own values. The next group discards
        that gradient and repeats the step.
        """
        return self._sum(tensor) if self.has_peers else tensor

    def _sum(self, tensor: Tensor) -> Tensor:
        if self._is_intact():
            vector_N = tensor.detach().flatten().to("cpu", copy=True)
            with self._waiting():
                total_N: Tensor = self._execute(effects.SumWithinStep(vector_N))
                return total_N.view(tensor.shape).to(tensor.device)
        return tensor

    def _exchange(self, data: bytes) -> list[bytes]:
        if self._is_intact():
            with self._waiting():
                self._execute(effects.SendToOthers(TRAINING, data))
                return [
                    self._execute(effects.ReceiveFrom(name, TRAINING)) for name in self._others()
                ]
        return []

    @contextmanager
    def _waiting(self) -> Iterator[None]:
        """Time a wait for the other agents, and leave the block if one of them has failed."""
        # After a failure, streamed gradients could be mistaken for the sums that were left out.
        self.member.learner.edits_gradients = True
        # The data is already in main memory, so the device has no earlier work to finish.
        now = effects.Now(awaits_device=False)
        began_s = self._execute(now)
        try:
            yield
        except Aborted:
            self._aborted_version = self.member.membership.version
        finally:
            self.member.waited_s += self._execute(now) - began_s

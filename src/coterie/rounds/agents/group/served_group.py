"""What the parameter server knows about the group that it serves.

The shape suffix K stands for the shared parameters of a round.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from coterie.cluster.transport.control.messages import GroupFormed, Membership, RoundReport
from coterie.errors import TrainingError
from coterie.leases import Lease
from coterie.rounds.agents.runtime import effects
from coterie.sync.parser import parse
from coterie.sync.strategy import Strategy
from coterie.training.serialization import pack_state
from coterie.types import Layout, StepContext

SERVER_CHANNEL = "server"
ANSWER_TIMEOUT_S = 30.0  # of silence before a request is repeated; it doubles each time


@dataclass
class ServedGroup:
    """The group's membership, strategy and leases."""

    membership: Membership = field(default_factory=lambda: Membership(version=0, members=()))
    strategy: Strategy | None = None
    leases: dict[int, Mapping[str, Lease]] = field(default_factory=dict)  # by round not yet closed
    newest_round: int = 0  # the newest round that was leased
    _void_rounds: set[int] = field(default_factory=set)  # of agents that were excluded since
    _layout: Layout | None = None

    @property
    def active_strategy(self) -> Strategy:
        """The strategy, which is set from the first block on."""
        assert self.strategy is not None
        return self.strategy

    @property
    def layout(self) -> Layout:
        """The layout of the model, which the first membership describes."""
        if self._layout is None:
            self._layout = Layout(self.membership.names, self.membership.shapes)
        return self._layout

    def adopt_strategy(self, text: str) -> None:
        """Use this strategy from now on."""
        if self.strategy is None or repr(self.strategy) != text:
            self.strategy = parse(text)

    def adopt_membership(self, membership: Membership) -> None:
        """Adopt a membership. The rounds of excluded agents are void, even if the agents return."""
        self.membership, members = membership, set(membership.members)
        if membership.strategy:
            self.adopt_strategy(membership.strategy)
        self.newest_round = max(self.newest_round, membership.last_issued_round)
        if membership.is_asynchronous:
            self._void_rounds |= {n for n, each in self.leases.items() if not each.keys() & members}

    def is_leased_to_member(self, name: str, round_number: int) -> bool:
        """Return whether an agent has stayed in the group since it was given this round."""
        return name in self.membership.members and round_number not in self._void_rounds

    def lease_problem(self, origin: str, round_number: int) -> str:
        """Return why an agent may not push an update for a round, or "" if it may."""
        if origin in self.leases.get(round_number, (origin,)):
            return ""
        return f"It pushed an update for round {round_number}, which belongs to another agent."

    def decode_row(
        self, payload: Any, round_number: int, weight: float
    ) -> tuple[Tensor | None, str]:
        """Decode an agent's payload, and return either its values or the reason for rejecting it.

        A payload with a weight of 0 gives neither.
        """
        strategy = self.active_strategy
        like_K = torch.zeros(strategy.shared(self.layout, round_number).size)
        if not weight > 0:
            return None, ""
        if not math.isfinite(weight):
            return None, f"Its weight is {weight}, which is not finite."
        try:
            row = strategy.decode(payload, like_K, StepContext(round=round_number))
        except TrainingError as error:
            return None, str(error)
        if row.shape != like_K.shape:
            return None, f"It sent {row.numel()} values instead of {like_K.numel()}."
        if not bool(torch.isfinite(row).all()):
            return None, "Its update contains NaN or infinity."
        return row, ""

    def answer(self, to: str, fields: Mapping[str, Any]) -> effects.SendBytes:
        """Return the effect that sends a response to one agent."""
        packet = {**fields, "group_version": self.membership.version}
        return effects.SendBytes(to, SERVER_CHANNEL, pack_state(packet))

    def push_report(self, origin: str, round_number: int, is_counted: bool) -> RoundReport:
        """Build the report on a push. If it does not count, its samples are trained on again."""
        return RoundReport(
            group_version=self.membership.version,
            first_round=round_number,
            last_round=round_number,
            cohort=(origin,) if is_counted else (),
            num_samples=0,
            num_steps=0,
            loss=0.0,
            compute_s=0.0,
            exchange_s=0.0,
        )

    def formed_message(self, round_number: int) -> effects.SendMessage:
        """Return the effect that tells the coordinator that the server is ready."""
        return effects.SendMessage(
            GroupFormed(
                group_version=self.membership.version,
                round=round_number,
                has_restored_state=False,
                seconds=0.0,
            )
        )

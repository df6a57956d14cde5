"""Lets the optimizers of several models step in turns, as in a GAN.

The next forward pass needs the result of a turn. So the agents average that optimizer's gradients
at once, and it steps in the script's thread. Only the last optimizer's turn goes through the run's
strategy. If a failure interrupts the round, the earlier turns are undone before it is repeated.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from coterie.errors import TrainingError
from coterie.scripts.user_loop.loop import ScriptLoop
from coterie.scripts.user_loop.steps.multi_optimizer import JointStep, Several, parameters_of

SumOverAgents = Callable[[Tensor], Tensor]
DISAGREEMENT_ERROR = (
    "The agents stepped different optimizers on the same batch. When optimizers step in turns, do "
    "not let a step depend on an agent's own loss, on random numbers or on a GradScaler."
)


class Models(nn.ModuleList):
    """The models that a script has passed to `me.prepare` separately."""


class Turns(JointStep):
    """Steps each optimizer when the script asks for it.

    If the script has put its models into a container itself, and all of them have gradients at the
    first step, they share one backward pass and keep their single exchange.
    """

    def __init__(self, loop: ScriptLoop, several: Several, sum_over_agents: SumOverAgents) -> None:
        super().__init__(loop.model, loop, len(several.parts))
        self._several = several
        self._sum = sum_over_agents
        self._is_active: bool | None = True if isinstance(loop.model, Models) else None
        self._taken: set[int] = set()  # turns on the current batch
        self._closing: Optimizer | None = None

    def step(self, part: Optimizer) -> None:
        parts = self._several.parts
        if self._is_active is None:
            trained = ([p.grad is not None for p in parameters_of(each)] for each in parts)
            self._is_active = not all(map(any, trained))
        if not self._is_active:
            super().step(part)
        elif len(self._taken | {id(part)}) == len(parts):
            self._closing = part
            self._loop.step()
        elif (step := self._loop.begin_step_call()) is not None:
            step.num_turns += 1
            self._taken.add(id(part))
            self._take_turn(part)

    def end_step(self) -> None:
        """Leave only the last optimizer's gradients for the round's exchange."""
        if not self._is_active:
            return
        closing, self._closing = self._closing, None
        self._taken.clear()
        self._announce(closing, is_last=True)
        self._several.due = () if closing is None else (closing,)
        for part in self._several.parts:
            if part is not closing:
                part.zero_grad()

    def undo(self) -> None:
        """Undo the turns of a round that was not committed."""
        self._several.undo_early_steps()

    def _take_turn(self, part: Optimizer) -> None:
        loop = self._loop
        loop.edits.compare()
        loop.restore_kept_gradients()
        num_agents, total_weight = self._announce(part, is_last=False)
        if not total_weight:
            return
        if num_agents > 1:  # clipping may use the gradients of other optimizers too
            parameters = parameters_of(self._several if loop.has_clips else part)
            _average_gradients(parameters, loop.batch_weight / total_weight, self._sum)
        loop.finish_gradient()
        self._several.step_early(part)

    def _announce(self, part: Optimizer | None, is_last: bool) -> tuple[float, float]:
        """Check that all agents take this turn, and return their number and total weight."""
        choice = [each is part for each in self._several.parts] + [is_last]
        own = torch.tensor([1.0, self._loop.batch_weight, *choice], dtype=torch.float64)
        num_agents, total_weight, *votes = self._sum(own).tolist()
        if any(0 < num < num_agents for num in votes):
            raise TrainingError(DISAGREEMENT_ERROR)
        return num_agents, total_weight


@torch.no_grad()
def _average_gradients(parameters: Sequence[Tensor], share: float, total: SumOverAgents) -> None:
    """Replace gradients by their weighted mean. One that no agent has stays None."""
    dtype = functools.reduce(torch.promote_types, (p.dtype for p in parameters), torch.float32)
    own = [torch.zeros_like(p) if p.grad is None else p.grad.to_dense() for p in parameters]
    flags = own[0].new_tensor([p.grad is not None for p in parameters])
    flat = torch.cat([each.reshape(-1).to(dtype) for each in (*own, flags)]).mul_(share)
    *means, flags = torch.split(total(flat), [*(p.numel() for p in parameters), len(parameters)])
    for parameter, mean, is_present in zip(parameters, means, flags.tolist(), strict=True):
        parameter.grad = torch.empty_like(parameter) if is_present else None
        if parameter.grad is not None:
            parameter.grad.copy_(mean.view(parameter.shape))

"""Adam for small networks, where torch's bookkeeping costs more than its arithmetic."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor


class Adam(torch.optim.Adam):
    """torch's fused Adam, with the same results and state, but never compiled.

    The first use of any of torch's optimizers imports its compiler, which takes longer than
    learning CartPole.

    >>> weight = torch.nn.Parameter(torch.zeros(1))
    >>> weight.grad = torch.ones(1)
    >>> Adam([weight], lr=0.5).step()
    >>> weight.data
    tensor([-0.5000])
    """

    # Without the decorators that import the compiler.
    add_param_group = inspect.unwrap(torch.optim.Adam.add_param_group)
    state_dict = inspect.unwrap(torch.optim.Adam.state_dict)
    load_state_dict = inspect.unwrap(torch.optim.Adam.load_state_dict)

    def __init__(
        self,
        params: Iterable[Tensor],
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        weight_decay: float = 0.0,
    ) -> None:
        super().__init__(params, lr, betas, eps, weight_decay, fused=True)

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clear all gradients."""
        for group in self.param_groups:
            for p in group["params"]:
                p.grad = None if set_to_none or p.grad is None else p.grad.zero_()

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Step on the gradients that there are; the closure's value."""
        loss = closure() if closure is not None else None
        with torch.no_grad():
            for group in self.param_groups:
                if parameters := [p for p in group["params"] if p.grad is not None]:
                    self._step_group(group, parameters)
        return loss

    def _step_group(self, group: dict[str, Any], parameters: list[Any]) -> None:
        states = [self.state[p] or self._first_state(p) for p in parameters]
        counts = [state["step"] for state in states]
        torch._foreach_add_(counts, [torch.ones_like(counts[0])] * len(counts))
        torch._fused_adam_(
            parameters,
            [p.grad for p in parameters],
            [state["exp_avg"] for state in states],
            [state["exp_avg_sq"] for state in states],
            [],
            counts,
            lr=group["lr"],
            beta1=group["betas"][0],
            beta2=group["betas"][1],
            weight_decay=group["weight_decay"],
            eps=group["eps"],
            amsgrad=False,
            maximize=False,
        )

    def _first_state(self, parameter: Tensor) -> Any:
        self.state[parameter] = {
            "step": parameter.new_zeros((), dtype=torch.float32),
            "exp_avg": torch.zeros_like(parameter),
            "exp_avg_sq": torch.zeros_like(parameter),
        }
        return self.state[parameter]

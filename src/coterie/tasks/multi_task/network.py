"""Networks for multi-task learning: a shared trunk, a head per task, and the state of the balance.

A trunk is any module whose outputs have the batch as their first dimension. Cross-stitch networks
and mixtures of experts are trunks with several paths, which the heads select or mix.

Legend of shape suffixes: B samples, E experts, M tasks, D features.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from coterie.errors import NonFiniteError
from coterie.tasks.huggingface import LABELS
from coterie.tasks.multi_task.weighing import BalanceState


def call_trunk(trunk: nn.Module, inputs: Any, by_keyword: bool = False) -> Any:
    """Compute features. A Hugging Face model takes a mapping only as keyword arguments."""
    if by_keyword or (isinstance(inputs, Mapping) and hasattr(trunk, "main_input_name")):
        return trunk(**inputs)
    return trunk(inputs)


class SingleTaskNet(nn.Sequential):
    """A trunk followed by one head."""

    def forward(self, input: Any = None, **named: Any) -> Any:
        """Return the head's predictions. The trunk does not receive a batch's labels."""
        named.pop(LABELS, None)
        if named and input is not None:
            named["input"] = input
        trunk, head = self
        return head(call_trunk(trunk, named or input, bool(named)))


class BalanceMemory(nn.Module):
    """Holds the state of a loss weighting as parameters and buffers."""

    def __init__(self, memory: BalanceState) -> None:
        super().__init__()
        for name, value in memory.items():
            if isinstance(value, nn.Parameter):
                self.register_parameter(name, value)
            else:
                self.register_buffer(name, value)
        self.names = tuple(memory)
        self.last_batch: Any = None  # the previous batch and its losses; not saved

    def read(self) -> BalanceState:
        """Return the state by name."""
        return {name: getattr(self, name) for name in self.names}

    def write(self, memory: BalanceState) -> None:
        """Overwrite the buffers. Parameters are updated by the optimizer instead."""
        for name in self.names:
            current = getattr(self, name)
            if not isinstance(current, nn.Parameter) and memory[name] is not current:
                current.copy_(memory[name].detach())


class MultiTaskNet(nn.Module):
    """A trunk with a head per task. Parameters are named `trunk.*`, `heads.TASK.*` and `balance.*`.

    >>> network = MultiTaskNet(nn.Linear(4, 3), {"digit": nn.Linear(3, 10)}, {})
    >>> network(torch.zeros(2, 4))["digit"].shape
    torch.Size([2, 10])
    """

    def __init__(
        self, trunk: nn.Module, heads: Mapping[str, nn.Module], memory: BalanceState
    ) -> None:
        super().__init__()
        self.trunk = trunk
        self.heads = nn.ModuleDict(dict(heads))
        self.balance = BalanceMemory(memory)
        # Maps each task that has ever been skipped to whether it still is.
        self.non_finite_tasks: dict[str, bool] = {}

    def forward(self, inputs: Any = None, **named: Any) -> dict[str, Any]:
        """Return every task's predictions for the same inputs."""
        if named and inputs is not None:
            named["inputs"] = inputs
        features = call_trunk(self.trunk, named or inputs, bool(named))
        return {name: head(features) for name, head in self.heads.items()}

    def record_step(self, finite: Collection[str], non_finite: Collection[str]) -> None:
        """Record which tasks had finite losses in a step.

        Raises NonFiniteError if all tasks have failed, or if the trunk's parameters are not finite.
        """
        for name in self.non_finite_tasks.keys() & finite:
            self.non_finite_tasks[name] = False
        self.non_finite_tasks |= dict.fromkeys(non_finite, True)
        if not non_finite or finite:
            return
        are_all_non_finite = all(self.non_finite_tasks.get(name) for name in self.heads)
        if are_all_non_finite or not all(bool(p.isfinite().all()) for p in self.trunk.parameters()):
            raise NonFiniteError(
                f"The losses of {', '.join(sorted(non_finite))} are not finite. Lower the learning "
                "rate, or check the samples of these tasks."
            )

    def single_task_model(self, name: str) -> nn.Module:
        """Return the trunk followed by one head, sharing this network's parameters."""
        return SingleTaskNet(self.trunk, self.heads[name])


class Experts(nn.Module):
    """The trunk of a multi-gate mixture of experts (MMoE, Ma et al. 2018).

    Use a `GatedHead` for each task.

    Args:
        experts: Modules that each map the inputs to the same number of features.

    >>> experts = Experts([nn.Linear(4, 3), nn.Linear(4, 3)])
    >>> experts(torch.zeros(5, 4))[0].shape
    torch.Size([5, 2, 3])
    """

    def __init__(self, experts: Sequence[nn.Module]) -> None:
        super().__init__()
        self.experts = nn.ModuleList(experts)

    def forward(self, inputs: Tensor) -> tuple[Tensor, Tensor]:
        """Return the outputs of all experts, with shape (B, E, D), and the inputs for the gates."""
        return torch.stack([expert(inputs) for expert in self.experts], 1), inputs


class GatedHead(nn.Module):
    """A head for `Experts`, which mixes the experts with a learned gate.

    Args:
        num_inputs: The number of values in one flattened input, which the gate reads.
        num_experts: The number of experts.
        tower: The module that maps the mixed features to predictions.

    >>> head = GatedHead(4, 2, nn.Linear(3, 10))
    >>> head(Experts([nn.Linear(4, 3), nn.Linear(4, 3)])(torch.zeros(5, 4))).shape
    torch.Size([5, 10])
    """

    def __init__(self, num_inputs: int, num_experts: int, tower: nn.Module) -> None:
        super().__init__()
        self.gate = nn.Linear(num_inputs, num_experts)
        self.tower = tower

    def forward(self, told: tuple[Tensor, Tensor]) -> Any:
        """Compute predictions from the output of `Experts`."""
        outputs_BED, inputs = told
        expert_weight_BE = self.gate(inputs.flatten(1)).softmax(1)
        return self.tower((expert_weight_BE[:, :, None] * outputs_BED).sum(1))


class CrossStitch(nn.Module):
    """The trunk of a cross-stitch network (Misra et al. 2016), with a column of layers per task.

    After every layer, a trained (M, M) matrix mixes the activations of the columns. Use a
    `CrossStitchHead` for each task.

    Args:
        num_tasks: The number of columns, M.
        layers: For each depth, a function that creates a new layer.
        own: The initial value of the diagonal of the mixing matrices.

    >>> trunk = CrossStitch(2, [lambda: nn.Linear(4, 3), lambda: nn.Linear(3, 3)])
    >>> trunk(torch.zeros(5, 4)).shape
    torch.Size([5, 2, 3])
    """

    def __init__(
        self, num_tasks: int, layers: Sequence[Callable[[], nn.Module]], own: float = 0.9
    ) -> None:
        super().__init__()
        self.columns = nn.ModuleList(
            nn.ModuleList(layer() for _ in range(num_tasks)) for layer in layers
        )
        others = (1 - own) / max(1, num_tasks - 1)
        mix_MM = torch.full((num_tasks, num_tasks), others).fill_diagonal_(own)
        self.stitches = nn.ParameterList(mix_MM.clone() for _ in layers)

    def forward(self, inputs: Tensor) -> Tensor:
        """Return the activations of all columns, with shape (B, M, ...)."""
        columns = [inputs] * len(self.stitches[0])
        for layers, mix_MM in zip(self.columns, self.stitches, strict=True):
            assert isinstance(layers, nn.ModuleList)
            outputs = torch.stack([layer(x) for layer, x in zip(layers, columns, strict=True)])
            columns = list(torch.einsum("ij,j...->i...", mix_MM, outputs))
        return torch.stack(columns, 1)


class CrossStitchHead(nn.Module):
    """A head that reads one column of a `CrossStitch` trunk.

    Args:
        column: The index of the column.
        tower: The module that maps its activations to predictions.

    >>> CrossStitchHead(1, nn.Linear(3, 10))(torch.zeros(5, 2, 3)).shape
    torch.Size([5, 10])
    """

    def __init__(self, column: int, tower: nn.Module) -> None:
        super().__init__()
        self.column = column
        self.tower = tower

    def forward(self, columns_BM: Tensor) -> Any:
        return self.tower(columns_BM[:, self.column])

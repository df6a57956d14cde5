"""The network of several tasks: a shared trunk, private heads, and the state of their balance.

A trunk is any module whose outputs have the samples as first dimension. Cross-stitch units and
mixtures of experts are trunks with several paths, between which the heads choose.

Legend of shape suffixes: B samples, E experts, M tasks, D features.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from coterie.errors import NonFiniteError
from coterie.former_names import add_former_names
from coterie.tasks.weighing import BalanceState


class BalanceMemory(nn.Module):
    """The state of a balance: trained parameters, and buffers."""

    def __init__(self, memory: BalanceState) -> None:
        super().__init__()
        for name, value in memory.items():
            if isinstance(value, nn.Parameter):
                self.register_parameter(name, value)
            else:
                self.register_buffer(name, value)
        self.names = tuple(memory)
        self.last_batch: Any = None  # with its losses; not saved

    def read(self) -> BalanceState:
        """The state by name."""
        return {name: getattr(self, name) for name in self.names}

    def write(self, memory: BalanceState) -> None:
        """Replace the buffers; parameters are left to the optimizer."""
        for name in self.names:
            current = getattr(self, name)
            if not isinstance(current, nn.Parameter) and memory[name] is not current:
                current.copy_(memory[name].detach())


class MultiTaskNet(nn.Module):
    """A trunk with a head per task; parameters are named trunk.*, heads.TASK.* and balance.*.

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
        self.non_finite_tasks: dict[str, bool] = {}  # once left out of a step: whether still so

    def forward(self, inputs: Any) -> dict[str, Any]:
        """The predictions of every task for the same inputs."""
        features = self.trunk(inputs)
        return {name: head(features) for name, head in self.heads.items()}

    def record_step(self, finite: Collection[str], non_finite: Collection[str]) -> None:
        """Record which tasks had finite losses in a step.

        Raises NonFiniteError if none is left: all tasks are broken, or the trunk's parameters are.
        """
        for name in self.non_finite_tasks.keys() & finite:
            self.non_finite_tasks[name] = False
        self.non_finite_tasks |= dict.fromkeys(non_finite, True)
        if not non_finite or finite:
            return
        are_all_non_finite = all(self.non_finite_tasks.get(name) for name in self.heads)
        if are_all_non_finite or not all(bool(p.isfinite().all()) for p in self.trunk.parameters()):
            raise NonFiniteError(
                f"expected finite losses, found others of {', '.join(sorted(non_finite))}; "
                "lower the learning rate, or look for broken samples there"
            )

    def single_task_model(self, name: str) -> nn.Module:
        """The trunk and one head, sharing their parameters with this network."""
        return nn.Sequential(self.trunk, self.heads[name])


class Experts(nn.Module):
    """A trunk of E experts: returns the outputs of all, (B, E, D), and the inputs for the gates.

    Ma et al. 2018, Modeling Task Relationships in Multi-task Learning with Multi-gate
    Mixture-of-Experts (MMoE). Use `GatedHead` for each task.

    >>> experts = Experts([nn.Linear(4, 3), nn.Linear(4, 3)])
    >>> experts(torch.zeros(5, 4))[0].shape
    torch.Size([5, 2, 3])
    """

    def __init__(self, experts: Sequence[nn.Module]) -> None:
        super().__init__()
        self.experts = nn.ModuleList(experts)

    def forward(self, inputs: Tensor) -> tuple[Tensor, Tensor]:
        """The outputs of all experts, and the inputs."""
        return torch.stack([expert(inputs) for expert in self.experts], 1), inputs


class GatedHead(nn.Module):
    """A head on `Experts`: the task's gate weights the experts, and `tower` reads their mean.

    >>> head = GatedHead(4, 2, nn.Linear(3, 10))
    >>> head(Experts([nn.Linear(4, 3), nn.Linear(4, 3)])(torch.zeros(5, 4))).shape
    torch.Size([5, 10])
    """

    def __init__(self, num_inputs: int, num_experts: int, tower: nn.Module) -> None:
        super().__init__()
        self.gate = nn.Linear(num_inputs, num_experts)
        self.tower = tower

    def forward(self, told: tuple[Tensor, Tensor]) -> Any:
        """The tower's predictions from what `Experts` returned."""
        outputs_BED, inputs = told
        expert_weight_BE = self.gate(inputs.flatten(1)).softmax(1)
        return self.tower((expert_weight_BE[:, :, None] * outputs_BED).sum(1))


class CrossStitch(nn.Module):
    """A trunk with one column of layers for each of M tasks, mixed after every layer.

    Misra et al. 2016, Cross-Stitch Networks for Multi-task Learning: a trained (M, M) matrix mixes
    the columns' activations; its diagonal starts at `own`. Each function in `layers` makes a new
    layer. Use `CrossStitchHead` for each task.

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
        """The activations of all columns, (B, M, ...)."""
        columns = [inputs] * len(self.stitches[0])
        for layers, mix_MM in zip(self.columns, self.stitches, strict=True):
            assert isinstance(layers, nn.ModuleList)
            outputs = torch.stack([layer(x) for layer, x in zip(layers, columns, strict=True)])
            columns = list(torch.einsum("ij,j...->i...", mix_MM, outputs))
        return torch.stack(columns, 1)


class CrossStitchHead(nn.Module):
    """A head on one column of `CrossStitch`.

    >>> CrossStitchHead(1, nn.Linear(3, 10))(torch.zeros(5, 2, 3)).shape
    torch.Size([5, 10])
    """

    def __init__(self, column: int, tower: nn.Module) -> None:
        super().__init__()
        self.column = column
        self.tower = tower

    def forward(self, columns_BM: Tensor) -> Any:
        """The tower's predictions."""
        return self.tower(columns_BM[:, self.column])


add_former_names(globals())

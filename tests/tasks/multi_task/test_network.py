"""Experts, cross-stitch units and their heads."""

from __future__ import annotations

import torch
from torch import nn

from coterie.tasks.multi_task.network import (
    BalanceMemory,
    CrossStitch,
    CrossStitchHead,
    Experts,
    GatedHead,
    MultiTaskNet,
)

X = torch.randn(6, 4, generator=torch.Generator().manual_seed(0))


def test_one_expert_is_a_plain_trunk() -> None:
    expert, tower = nn.Linear(4, 3), nn.Linear(3, 2)
    network = MultiTaskNet(Experts([expert]), {"a": GatedHead(4, 1, tower)}, {})
    torch.testing.assert_close(network(X)["a"], tower(expert(X)))
    names = [name for name, _ in network.named_parameters()]
    assert {n.split(".")[0] for n in names if "gate" in n} == {"heads"}  # gates are private


def test_a_zero_gate_averages_the_experts() -> None:
    experts, head = [nn.Linear(4, 3), nn.Linear(4, 3)], GatedHead(4, 2, nn.Identity())
    nn.init.zeros_(head.gate.weight)
    nn.init.zeros_(head.gate.bias)
    mean = (experts[0](X) + experts[1](X)) / 2
    torch.testing.assert_close(head(Experts(experts)(X)), mean)


def test_unmixed_columns_are_separate_models() -> None:
    trunk = CrossStitch(2, [lambda: nn.Linear(4, 3), nn.ReLU, lambda: nn.Linear(3, 3)], own=1.0)
    for column in range(2):
        plain = nn.Sequential(*[layers[column] for layers in trunk.columns])
        torch.testing.assert_close(CrossStitchHead(column, nn.Identity())(trunk(X)), plain(X))


def test_mixing_passes_gradients_between_columns() -> None:
    trunk = CrossStitch(2, [lambda: nn.Linear(4, 3)])
    trunk(X)[:, 0].sum().backward()
    assert all(p.grad is not None and bool(p.grad.any()) for p in trunk.columns.parameters())
    assert trunk.stitches[0].tolist()[0][0] > trunk.stitches[0].tolist()[0][1]


def test_writing_the_state_keeps_trained_parameters() -> None:
    memory = {"s": nn.Parameter(torch.zeros(2)), "seen": torch.zeros(2)}
    remembered = BalanceMemory(memory)
    remembered.write({"s": torch.ones(2), "seen": torch.ones(2)})
    assert remembered.s.tolist() == [0, 0]
    assert remembered.state_dict()["seen"].tolist() == [1, 1]

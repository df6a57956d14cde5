from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from coterie.scripts.user_loop.dry_run import setup_from_script
from coterie.scripts.user_loop.loop import ScriptLoop
from coterie.scripts.user_loop.steps.multi_optimizer import optimizers_of
from coterie.scripts.user_loop.wrappers import PreparedObjects
from coterie.training.learner import ModelLearner

PAIRS = TensorDataset(torch.randn(8, 3), torch.arange(8) % 2)


class Outputs(nn.Module):
    """As a Hugging Face model: called by name, it answers with a mapping."""

    def __init__(self) -> None:
        super().__init__()
        self.head = nn.Linear(3, 2)

    def forward(self, x: Tensor) -> dict[str, Tensor]:
        return {"logits": self.head(x), "mask": x > 0}


class Odd(nn.Linear):
    """Called in a way that nobody can guess."""

    def forward(self, x: Tensor, *, wanted: int) -> Tensor:  # type: ignore[override]
        return super().forward(x)


def rows(_: Any) -> dict[str, Tensor]:
    return {"x": torch.ones(2, 3)}


@pytest.mark.parametrize(
    ("model", "collate"), [(nn.Linear(3, 2), None), (Outputs(), rows), (Odd(3, 2), None)]
)
def test_a_copy_learns_something_and_leaves_the_model_as_it_is(
    model: nn.Module, collate: Any
) -> None:
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    things = PreparedObjects(model, optimizer, DataLoader(PAIRS, batch_size=4, collate_fn=collate))
    loop = ScriptLoop(model, optimizer, batch_size=4)
    drawn = torch.random.get_rng_state()
    learner = ModelLearner(setup_from_script("t", things, loop, seed=0))
    assert learner.model is model
    assert learner.optimizer is optimizer
    before_N = learner.vector()
    scratch = learner.scratch_copy()
    assert type(scratch.optimizer) is torch.optim.AdamW
    scratch.step([0, 1])
    assert not torch.equal(scratch.vector(), before_N)
    assert torch.equal(learner.vector(), before_N)
    assert all(p.grad is None for p in model.parameters())
    assert learner.ready().batch == 4
    assert drawn.shape == torch.random.get_rng_state().shape


def test_a_copy_steps_with_several_optimizers_of_the_same_kinds() -> None:
    model = nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 2))
    matrices = [p for p in model.parameters() if p.dim() == 2]
    biases = [p for p in model.parameters() if p.dim() == 1]
    loader = DataLoader(PAIRS, batch_size=4)
    muon, adamw = torch.optim.Muon(matrices, lr=0.1), torch.optim.AdamW(biases, lr=0.1)
    things = PreparedObjects.of((model, muon, adamw, loader))
    loop = ScriptLoop(model, things.optimizer, batch_size=4)
    scratch = ModelLearner(setup_from_script("t", things, loop, seed=0)).scratch_copy()
    kinds = [
        (type(each), len(each.param_groups[0]["params"]))
        for each in optimizers_of(scratch.optimizer)
    ]
    assert kinds == [(torch.optim.Muon, 2), (torch.optim.AdamW, 2)]
    before_N = scratch.vector()
    scratch.step([0, 1])
    assert bool((scratch.vector() != before_N).all())


class Masked(nn.Linear):
    """Rules out a class, as a model with an action mask does."""

    def forward(self, x: Tensor) -> Tensor:  # type: ignore[override]
        return super().forward(x).masked_fill(torch.tensor([True, False]), -torch.inf)


@pytest.mark.parametrize(
    "model", [nn.Sequential(*(nn.Linear(3, 3) for _ in range(3))), Odd(3, 2), Masked(3, 2)]
)
def test_the_loss_of_a_copy_stays_finite_while_it_is_measured(model: nn.Module) -> None:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.9)
    things = PreparedObjects(model, optimizer, DataLoader(PAIRS, batch_size=8))
    loop = ScriptLoop(model, optimizer, batch_size=8)
    scratch = ModelLearner(setup_from_script("t", things, loop, seed=0)).scratch_copy()
    for _ in range(60):
        scratch.step(range(8))
    assert scratch.vector().isfinite().all()

"""A framework's step is not cut if its loss cannot be weighted."""

import pytest
import torch
from torch import nn
from torch.autograd.graph import saved_tensors_hooks

from coterie.errors import TrainingError
from coterie.scripts.adapters.step_gradient import Part, StepGradient
from coterie.scripts.user_loop.losses.loss_check import CheckSettings, LossCheck
from coterie.scripts.user_loop.losses.summed_loss import LoaderSizes
from coterie.scripts.user_loop.steps.step_share import Share


def train_half_a_batch(is_exact):
    """Run the backward pass of a loss with an offloaded factor, and return what the run is told."""
    model = nn.Linear(2, 1)
    sizes = LoaderSizes(batch_size=8)
    divisions = []
    settings = CheckSettings("auto", is_exact, False, divisions.append, pytest.fail)
    check = LossCheck(model, sizes, list, settings, is_framework=True)
    gradient = StepGradient(model, sizes, list, check)
    gradient.defined_losses = sum  # Trainer vouches for its losses, so they may have been cut.
    gradient.begin(Share(0, 4, 8))
    gradient.add_batches(1, list)
    with saved_tensors_hooks(lambda each: [each.detach()], list.pop):
        loss = model(torch.ones(4, 2)).sum() * (1 / torch.tensor(4))
    gradient.backward(Part(range(8), range(4)), loss, torch.Tensor.backward)
    is_usable = check.end_step(1, gradient.has_cut, can_repeat=True)
    return is_usable, divisions[-1]


def test_a_cut_step_with_an_unreadable_factor_is_repeated_whole():
    is_usable, division = train_half_a_batch(is_exact=True)
    assert (is_usable, division.cuts) == (False, "never")
    assert "saved-tensor hook" in division.advice


def test_a_strategy_that_must_cut_stops_at_an_unreadable_factor():
    with pytest.raises(TrainingError, match="saved-tensor hook"):
        train_half_a_batch(is_exact=False)

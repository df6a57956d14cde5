"""A scaled step moves a model as far as the job's steps that it stands for."""

from functools import partial

import pytest
import torch
from torch import nn

from coterie.training.step_scaling import StepScale, can_scale_steps, scaled_step


def distance(make_optimizer, scale, gradients):
    weights = nn.Parameter(torch.ones(gradients.shape[1], dtype=torch.float64))
    optimizer = make_optimizer([weights])
    settings = dict(optimizer.param_groups[0])
    for gradient in gradients:
        weights.grad = gradient.clone()
        with scaled_step(optimizer, scale):
            optimizer.step()
    assert optimizer.param_groups[0] == settings
    return 1 - weights.mean().item()


@pytest.mark.parametrize("decay", [0.0, 0.3])
@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW])
def test_a_quarter_of_the_batch_and_half_of_the_steps_go_as_far(kind, decay):
    generator = torch.Generator().manual_seed(0)
    noise = torch.randn(200, 4000, generator=generator, dtype=torch.float64)

    def make_optimizer(parameters):
        return kind(parameters, lr=1e-4, weight_decay=decay)

    alone = distance(make_optimizer, StepScale(1.0, 1.0), 0.2 + 2 * noise)
    scaled = distance(make_optimizer, StepScale(2.0, 0.5), 0.2 + 4 * noise[:100])
    assert scaled == pytest.approx(alone, rel=0.08)


@pytest.mark.parametrize(
    "make_optimizer",
    [
        partial(torch.optim.SGD, lr=1e-3, momentum=0.95),
        partial(torch.optim.SGD, lr=1e-3, momentum=0.95, dampening=0.5),
        partial(torch.optim.SGD, lr=1e-3, momentum=0.95, nesterov=True),
        partial(torch.optim.Adam, betas=(0.95, 0.999)),
    ],
    ids=["sgd", "dampening", "nesterov", "adam"],
)
def test_long_steps_follow_a_turning_gradient_as_soon_as_the_jobs_steps(make_optimizer):
    gradients = torch.ones(400, 1, dtype=torch.float64)
    gradients[300:] = -1
    alone = distance(make_optimizer, StepScale(1.0, 1.0), gradients)
    scaled = distance(make_optimizer, StepScale(4.0, 1.0, num_steps=100), gradients[::4])
    assert scaled == pytest.approx(alone, rel=0.04)


def test_the_momentum_is_the_users_own_once_it_remembers_little_of_the_run():
    optimizer = torch.optim.Adam([nn.Parameter(torch.ones(1))])
    momenta = []
    for num_steps in (100, 600, 1000):
        with scaled_step(optimizer, StepScale(8.0, 1.0, num_steps=num_steps)):
            momenta.append(optimizer.param_groups[0]["betas"][0])
    assert momenta == pytest.approx([0.8, 1 - 8 / 60, 0.9])


def test_adams_first_step_is_not_lengthened_for_noise():
    first = StepScale(1.0, 0.25, num_steps=0)
    assert distance(torch.optim.Adam, first, torch.ones(1, 3).double()) == pytest.approx(1e-3)


def test_sparse_gradients_are_scaled():
    embedding = nn.Embedding.from_pretrained(torch.zeros(3, 1), freeze=False, sparse=True)
    optimizer = torch.optim.SGD(embedding.parameters(), lr=1.0)
    embedding(torch.tensor([1, 1])).sum().backward()
    with scaled_step(optimizer, StepScale(3.0, 0.5)):
        optimizer.step()
    assert embedding.weight.flatten().tolist() == [0, -6, 0]


def test_other_optimizers_are_not_scaled():
    assert not can_scale_steps(torch.optim.Adagrad([nn.Parameter(torch.ones(1))]))

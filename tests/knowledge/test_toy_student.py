"""The toy student is a plain torch loop that can be repeated and restored."""

from __future__ import annotations

import math

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from coterie.combine import class_means, nearness
from coterie.errors import JobError, NonFiniteError, TrainingError
from coterie.knowledge import EpisodicMethod
from coterie.knowledge.toy_student import ToyStudent, derive_seed
from tests.knowledge.conftest import NUM_INPUTS, Make, samples


def test_steps_equal_a_plain_torch_loop(make: Make) -> None:
    ann = make("ann", 7)
    (inputs, targets), state = ann.course.train, torch.get_rng_state()
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(NUM_INPUTS, 8), nn.Tanh())
    model.append(nn.Linear(8, 3))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.02)
    torch.manual_seed(derive_seed("ann", 0))
    for _ in range(7):
        chosen = torch.randint(len(targets), (8,))
        optimizer.zero_grad()
        F.cross_entropy(model(inputs[chosen]), targets[chosen]).backward()
        optimizer.step()
    torch.set_rng_state(state)
    plain = torch.cat([p.detach().reshape(-1) for p in model.parameters()])
    assert torch.equal(ann.vector(), plain)


def test_equal_seeds_give_equal_initial_weights(make: Make) -> None:
    ann, bob, other = make("ann"), make("bob"), make("other", seed=1)
    assert torch.equal(ann.vector(), bob.vector())
    assert not torch.equal(ann.vector(), other.vector())


def test_batches_depend_on_the_name(make: Make) -> None:
    ann, same = make("ann"), make("ann")
    bob = ToyStudent("bob", ann.course)
    for student in (ann, bob, same):
        student.step()
    assert not torch.equal(ann.vector(), bob.vector())
    assert torch.equal(ann.vector(), same.vector())


def test_the_global_random_state_is_left_alone(make: Make) -> None:
    torch.manual_seed(5)
    expected = torch.rand(2)
    torch.manual_seed(5)
    make("ann", 3)
    assert torch.equal(torch.rand(2), expected)


def test_a_snapshot_restores_all_that_steps_change(make: Make) -> None:
    ann = make("ann", 5)
    kept = ann.snapshot()
    student = []
    for _ in range(2):
        losses = [ann.step() for _ in range(5)]
        student.append((losses, ann.vector(), ann.num_steps))
        ann.attend("more", lambda student, batch: batch.features_BD.square().sum())
        ann.restore(kept)
    assert student[0][0] == student[1][0]
    assert torch.equal(student[0][1], student[1][1])
    assert ann.num_steps == 5


def test_parameters_round_trip(make: Make) -> None:
    ann = make("ann")
    there = torch.arange(float(ann.layout.size))
    ann.place(there)
    assert torch.equal(ann.vector(), there)


def test_the_gradient_is_that_of_the_loss(make: Make) -> None:
    ann = make("ann", 3)
    inputs, targets = ann.examples()
    slope = ann.gradient(inputs, targets)
    here, before = ann.vector(), ann.loss(inputs, targets).item()
    ann.place(here - 1e-3 * slope)
    fallen = before - ann.loss(inputs, targets).item()
    assert fallen == pytest.approx(1e-3 * float(slope.square().sum()), rel=0.02)


class TestEpisodes:
    def test_an_episode_has_equally_many_samples_of_each_class(self) -> None:
        targets = torch.arange(40) % 5
        chosen = EpisodicMethod(ways=3, shots=2, queries=1).draw(targets)
        drawn = targets[chosen].view(3, 3)
        assert len(chosen) == len(set(chosen.tolist())) == 9
        assert (drawn == drawn[:, :1]).all()
        assert len(set(drawn[:, 0].tolist())) == 3

    def test_the_loss_is_zero_for_separate_classes_and_log_ways_for_equal_ones(self) -> None:
        method, head = EpisodicMethod(ways=4, shots=1, queries=1), nn.Identity()
        apart = 100 * torch.eye(4).repeat_interleave(2, 0)
        assert float(method.loss(head, apart, torch.zeros(8))) == pytest.approx(0)
        alike = torch.ones(8, 4)
        assert float(method.loss(head, alike, torch.zeros(8))) == pytest.approx(math.log(4))

    def test_predictions_need_a_sample_of_each_class(self, make: Make) -> None:
        method = EpisodicMethod(ways=3, shots=1, queries=1)
        ann = make("ann", 5, method=method, each=6)
        inputs, targets = ann.examples()
        with torch.no_grad():
            means, _ = class_means(ann.features(inputs), targets, 3)
            told = nearness(ann.features(inputs), means)
            assert torch.allclose(ann.predictions(inputs), told)
        few = make("few", method=method, train=(inputs[targets < 2], targets[targets < 2]))
        with pytest.raises(TrainingError, match="few: The class blue has no training sample to"):
            few.predictions(inputs)

    def test_too_few_samples_are_refused(self) -> None:
        with pytest.raises(
            TrainingError, match="An episode needs at least two classes with 4 samples"
        ):
            EpisodicMethod().draw(torch.tensor([0, 0, 0, 0, 1]))


def test_invalid_samples_are_refused(make: Make) -> None:
    empty = (torch.zeros(0, NUM_INPUTS), torch.zeros(0, dtype=torch.long))
    with pytest.raises(
        TrainingError, match="new has neither samples nor knowledge updates to train on"
    ):
        make("new", train=empty).step()
    inputs, targets = samples(0, 2)
    with pytest.raises(JobError, match="colours: `train` has 6 inputs but 5 targets"):
        make("bad", train=(inputs, targets[:5]))
    with pytest.raises(JobError, match="colours: The targets in `held_out` must be from 0 to 2"):
        make("bad", held_out=(inputs, targets + 1))
    broken = make("nan", train=(inputs * math.nan, targets))
    with pytest.raises(
        NonFiniteError, match=r"nan: The loss is nan at step 1\. Lower the learning rate"
    ):
        broken.step()

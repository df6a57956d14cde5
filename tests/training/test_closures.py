"""An optimizer that does not call a closure still trains, or is refused."""

from functools import partial

import pytest
import torch

from coterie.errors import JobError
from coterie.training.learner import LearnerSetup, ModelLearner
from tests.support.timed_rounds import counting


class Ignoring(torch.optim.SGD):
    @torch.no_grad()
    def step(self, closure=None):
        super().step()


class WithoutArgument(torch.optim.SGD):
    def step(self):
        super().step()


class Swallowing(torch.optim.SGD):
    def step(self, *args, **kwargs):
        super().step()


def learner_with(optimizer):
    return ModelLearner(LearnerSetup(counting().task, partial(optimizer, lr=1.0)))


@pytest.mark.parametrize("optimizer", [Ignoring, WithoutArgument])
def test_the_gradient_is_computed_before_the_step(optimizer):
    learner = learner_with(optimizer)
    assert [learner.step([0, 1]), learner.step([1, 2])] == [0.0, -1.0]
    assert learner.vector()[:4].tolist() == [1, 2, 1, 0]


def test_a_step_that_unexpectedly_computes_no_gradient_is_an_error():
    with pytest.raises(JobError, match=r"Swallowing\.step did not call its closure"):
        learner_with(Swallowing).step([0, 1])

import copy

import pytest
import torch
from safetensors.torch import save
from torch import nn

from coterie.errors import JobError
from coterie.scripts.user_loop.first_weights import FirstWeights


@pytest.fixture
def first():
    weights = FirstWeights([save({"weight": torch.ones(3, 5), "bias": torch.ones(3)})])
    with weights.watching():
        yield weights


@pytest.mark.parametrize(
    "make",
    [
        copy.deepcopy,
        lambda model: copy.deepcopy(model).bfloat16(),
        torch.optim.swa_utils.AveragedModel,
        lambda model: [each.detach().clone() for each in model.parameters()],
    ],
)
def test_an_earlier_copy_is_refused(first, make):
    model = nn.Linear(5, 3)
    _kept = make(model)
    with pytest.raises(JobError, match=r"copied the weight \w+ before me\.prepare"):
        first.require(model, "me.prepare")


def test_other_models_views_and_rounding_are_accepted(first):
    model, teacher = nn.Linear(5, 3), nn.Linear(5, 3).eval()
    teacher(model(torch.ones(5)).repeat(2)[:5])
    view = model.state_dict()
    first.offer(nn.Linear(4, 3), "a Trainer")
    first.require(model, "me.prepare")
    first.begin_training(model.bfloat16(), is_continued=False)
    assert view["weight"].eq(1).all()


def test_an_earlier_evaluation_is_refused(first):
    model = nn.Linear(5, 3).eval()
    model(torch.ones(5))
    with pytest.raises(JobError, match="evaluated its model before"):
        first.require(model, "me.prepare")


def test_later_changes_are_refused(first):
    first.require(model := nn.Linear(5, 3), "me.prepare")
    model.reset_parameters()
    with pytest.raises(JobError, match="changes the weight weight after"):
        first.begin_training(model, is_continued=False)


def test_training_another_model_is_refused(first):
    first.offer(nn.Linear(5, 3), "a Trainer")
    with pytest.raises(JobError, match="into another model"):
        first.begin_training(nn.Linear(5, 3), is_continued=False)

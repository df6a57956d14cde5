"""The global buffers stand still while local steps change those of the model."""

import pytest
import torch
from torch import nn

from coterie.training.global_buffers import GlobalBuffers

MEAN, VARIANCE, COUNTER = range(3)


@pytest.fixture
def norm():
    return nn.BatchNorm1d(2, momentum=0.5)


def train(norm):
    norm(torch.tensor([[1.0, 2.0], [3.0, 6.0]]))


def test_only_changed_buffers_are_returned_and_they_are_copies(norm):
    norm.register_buffer("constant", torch.ones(3))
    buffers = GlobalBuffers(norm)
    assert buffers.changed() == {}
    train(norm)
    changed = buffers.changed()
    train(norm)
    assert changed.keys() == {MEAN, VARIANCE, COUNTER}
    assert changed[MEAN].tolist() == [1, 2]
    assert buffers.values[MEAN].tolist() == [0, 0]


def test_a_model_without_buffers_has_no_changes():
    assert GlobalBuffers(nn.Linear(1, 1)).load() == {}


def test_without_later_steps_the_model_gets_exactly_the_agreed_buffers(norm):
    buffers = GlobalBuffers(norm)
    train(norm)
    agreed = [torch.tensor([0.1, -0.7]), torch.tensor([0.3, 9.0]), torch.tensor(5)]
    buffers.commit(dict(enumerate(agreed)), buffers.changed())
    assert all(map(torch.equal, norm.buffers(), agreed))
    assert buffers.changed() == {}


def test_steps_during_an_exchange_are_kept_for_the_next_round(norm):
    buffers = GlobalBuffers(norm)
    train(norm)
    sent = buffers.changed()
    train(norm)
    buffers.commit(sent | {MEAN: torch.tensor([10.0, 20.0])}, sent)
    assert buffers.values[MEAN].tolist() == [10, 20]
    assert buffers.changed()[MEAN].tolist() == [10.5, 21]
    assert norm.num_batches_tracked == 2


def test_a_variance_stays_positive(norm):
    buffers = GlobalBuffers(norm)
    norm.running_var.fill_(0.25)
    buffers.commit({VARIANCE: torch.tensor([0.125, 0.5])}, {})
    assert norm.running_var.tolist() == [0.125, 0.25]


def test_local_values_that_are_not_finite_give_way_to_the_agreed_ones(norm):
    buffers = GlobalBuffers(norm)
    norm.running_mean.copy_(torch.tensor([torch.nan, torch.inf]))
    buffers.commit({MEAN: torch.tensor([1.0, 2.0])}, buffers.changed())
    assert norm.running_mean.tolist() == [1, 2]


def test_the_global_buffers_can_be_loaded_for_a_while_or_for_good(norm):
    buffers = GlobalBuffers(norm)
    train(norm)
    with buffers.loaded():
        assert (norm.running_mean.tolist(), norm.num_batches_tracked) == ([0, 0], 0)
    with pytest.raises(KeyError), buffers.loaded():
        raise KeyError
    assert (norm.running_mean.tolist(), norm.num_batches_tracked) == ([1, 2], 1)
    buffers.load()
    assert norm.running_mean.tolist() == [0, 0]


def test_a_replaced_buffer_is_followed_unless_its_shape_has_changed(norm):
    buffers = GlobalBuffers(norm)
    norm.running_mean, norm.running_var = torch.ones(2), torch.ones(3)
    assert buffers.changed().keys() == {MEAN}
    buffers.commit({VARIANCE: torch.zeros(2)}, {})
    assert norm.running_var.tolist() == [1, 1, 1]


def test_a_buffer_may_be_cleared(norm):
    buffers = GlobalBuffers(norm)
    norm.running_mean = None
    assert buffers.changed() == {}
    assert len([*buffers.tensors()]) == 2

"""Fixed rounds average each floating-point buffer that an agent has changed."""

import pytest
import torch
from torch import nn

from coterie.training.learned_buffers import LearnedBuffers


class Pair:
    def __init__(self):
        self.models = [nn.BatchNorm1d(2), nn.BatchNorm1d(2)]
        self.buffers = [LearnedBuffers(model) for model in self.models]
        for each in self.buffers:
            each.start_group(0)

    def agree(self):
        total = sum(each.describe_changes() for each in self.buffers)
        for each in self.buffers:
            each.choose_learned(total, 2)
        return self.buffers[0].learned

    def average(self):
        total = sum(each.weighted(1.0) for each in self.buffers)
        for each in self.buffers:
            each.load_means(total)


def test_a_change_between_two_checks_is_found_by_the_next_one():
    pair = Pair()
    pair.models[0].running_mean += 1
    assert pair.agree() == [0]
    pair.models[0].running_var += 1
    pair.average()
    assert pair.agree() == [1]
    pair.average()
    assert pair.models[1].running_var.tolist() == [2, 2]
    assert pair.agree() == []


@pytest.mark.parametrize(("sizes", "learned"), [((3, 3), [0]), ((3, 4), [])])
def test_a_resized_buffer_is_averaged_only_if_its_sizes_agree(sizes, learned):
    pair = Pair()
    for model, size in zip(pair.models, sizes, strict=True):
        model.running_mean = torch.zeros(size)
    assert pair.agree() == learned


def test_a_cache_that_grows_on_one_agent_is_left_alone():
    pair = Pair()
    pair.models[0].running_mean += 1
    pair.agree()
    pair.models[1].running_mean = torch.zeros(3)
    pair.average()
    assert [model.running_mean.tolist() for model in pair.models] == [[1, 1], [0, 0, 0]]

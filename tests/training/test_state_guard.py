from collections import OrderedDict, deque

import numpy as np
import pytest
import torch
from torch import nn

from coterie.training.state_guard import StateGuard


class Statistics:
    def __init__(self):
        self.counts, self.recent, self.labels = np.zeros(2), deque([1], maxlen=2), set()
        self.by_name = OrderedDict(a=1, b=2)


def test_nested_state_is_restored_even_after_an_error():
    model = nn.Linear(1, 1)
    model.statistics = statistics = Statistics()
    model.register_buffer("ones", torch.ones(1).expand(3))
    weight = model.weight.item()

    def remember():
        with StateGuard(model):
            statistics.counts += 1
            statistics.recent.extend([2, 3])
            statistics.labels.add("ill")
            statistics.by_name.move_to_end("a")
            model.weight.data = torch.zeros(5, 1)
            model.register_buffer("added", torch.ones(1))
            raise KeyError

    with pytest.raises(KeyError):
        remember()
    assert (statistics.counts.sum(), [*statistics.recent], statistics.labels) == (0, [1], set())
    assert [*statistics.by_name.items()] == [("a", 1), ("b", 2)]
    assert model.weight.item() == weight
    assert [*model.state_dict()] == ["weight", "bias", "ones"]


def test_the_namespace_of_an_annotated_class_is_left_alone():
    class Scaled(nn.Module):
        scale: float = 1.0

    with StateGuard(Scaled()):
        Scaled.scale = 2.0
    assert (Scaled.scale, vars(Scaled)["scale"]) == (2.0, 2.0)

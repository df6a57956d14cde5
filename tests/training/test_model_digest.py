"""Equal models have equal digests, and a difference that may affect outputs changes the digest."""

import copy

import pytest
import torch
from torch import nn

from coterie.training import model_digest as digests
from coterie.training.model_digest import model_digest


class OwnNorm(nn.BatchNorm1d):
    pass


def test_copies_with_cycles_hooks_and_compilation_are_equal():
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    model[0].parents = [model]
    other = copy.deepcopy(model)
    other.register_forward_hook(print)
    first, second = (torch.compile(each, backend="eager") for each in (model, other))
    assert model_digest(first) == model_digest(second) is not None


@pytest.mark.parametrize(("norm", "is_equal"), [(nn.BatchNorm1d, True), (OwnNorm, False)])
def test_the_number_of_batches_counts_only_in_custom_layers(norm, is_equal):
    first, second = norm(2), norm(2)
    second.num_batches_tracked += 1
    assert (model_digest(first) == model_digest(second)) == is_equal


def test_a_model_with_too_many_objects_has_no_digest(monkeypatch):
    monkeypatch.setattr(digests, "MAX_OBJECTS", 50)
    model = nn.Identity()
    model.rows = list(range(100))
    assert model_digest(model) is None

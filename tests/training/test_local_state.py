"""The limits of undoing steps in the state that agents do not exchange."""

import pytest
import torch
from torch import nn

from coterie.errors import TrainingError
from coterie.training import local_state


def test_a_large_base_model_is_not_copied_and_must_not_change_late(monkeypatch):
    monkeypatch.setattr(local_state, "MAX_COPIED_BYTES", 0)
    model = nn.Linear(2, 2)
    state = local_state.LocalState(model, list)
    state.committed = state.copy_for_round()
    state.discard_steps()
    assert not state.committed.tensors
    model.bias.data += 1
    with pytest.raises(TrainingError, match="cannot undo the last steps in `bias`"):
        state.discard_steps()


def test_a_new_cache_is_left_alone():
    model = nn.Module()
    state = local_state.LocalState(model, list)
    model.register_buffer("cache", torch.zeros(1), persistent=False)
    state.committed = state.copy_for_round()
    model.cache += 1
    state.discard_steps()
    assert model.cache == 1


@pytest.mark.parametrize("is_saved", [True, False])
def test_a_change_of_shape_is_undone_unless_the_buffer_is_a_cache(is_saved):
    model = nn.Module()
    model.register_buffer("bank", torch.zeros(1), persistent=is_saved)
    state = local_state.LocalState(model, list)
    model.bank = torch.ones(2)
    expected = [0] if is_saved else [1, 1]
    with state.loaded():
        assert model.bank.tolist() == expected
    assert model.bank.tolist() == [1, 1]
    state.discard_steps()
    assert model.bank.tolist() == expected


def test_a_new_buffer_returns_to_the_values_that_were_evaluated():
    model = nn.Module()
    state = local_state.LocalState(model, list)
    state.committed = state.copy_for_round()
    model.register_buffer("bank", torch.zeros(1))
    with state.loaded():
        pass
    model.bank += 1
    state.discard_steps()
    assert model.bank == 0


def test_a_buffer_that_appears_after_an_evaluation_cannot_be_undone():
    model = nn.Module()
    state = local_state.LocalState(model, list)
    state.committed = state.copy_for_round()
    with state.loaded():
        pass
    model.register_buffer("bank", torch.zeros(1))
    with pytest.raises(TrainingError, match="cannot undo the last steps in `bank`"):
        state.discard_steps()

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

"""What a module without known data reads."""

from __future__ import annotations

import pytest
from torch import nn

from coterie.errors import JobError
from coterie.serving.loading.open import guess_signature


def test_first_layers_tell():
    embedded = nn.Sequential(nn.Embedding(9, 4), nn.Linear(4, 2))
    assert guess_signature(embedded).inputs[0].datatype == "INT64"
    assert guess_signature(nn.LSTM(5, 2)).inputs[0].shape == (-1, 5)


def test_else_the_user_does():
    with pytest.raises(JobError, match="--use shape"):
        guess_signature(nn.ReLU())
    assert guess_signature(nn.ReLU(), [2, 3]).inputs[0].shape == (2, 3)

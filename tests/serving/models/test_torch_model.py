"""Outputs of every ordinary form get a name and a datatype of the protocols."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import pytest
import torch

from coterie.errors import JobError
from coterie.serving.models.torch_model import as_array, name_outputs

A, B, C = torch.tensor([1.0]), torch.tensor([2.0]), torch.tensor([3.0])


@dataclass
class Result:
    scores: torch.Tensor
    state: tuple


@pytest.mark.parametrize(
    ("returned", "expected"),
    [
        ((A, (B, C)), {"output_0": 1, "output_1_0": 2, "output_1_1": 3}),
        ((None, [A], B, C), {"output_0": 2, "output_1": 3, "output_2_0": 1}),
        ({"heads": {"a": A, 7: B}, "note": "text", "c": C}, {"c": 3, "heads_a": 1, "heads_7": 2}),
        (Result(A, (B,)), {"scores": 1, "state_0": 2}),
        ({"a": A, "limit": 0.1, "array": np.array([4])}, {"a": 1, "limit": 0.1, "array": 4}),
    ],
)
def test_nested_outputs_are_named_by_their_path(returned, expected):
    assert [(k, v.item()) for k, v in name_outputs(returned).items()] == [*expected.items()]


@pytest.mark.parametrize("returned", [{"a_b": A, "a": {"b": B}}, ["text"], None])
def test_outputs_that_would_be_lost_are_refused(returned):
    with pytest.raises(JobError):
        name_outputs(returned)


def test_complex_sparse_and_brain_float_outputs_keep_their_values():
    assert as_array(torch.tensor([1 + 2j]).conj()).tolist() == [[1, -2]]
    assert as_array(torch.eye(2).to_sparse()).tolist() == [[1, 0], [0, 1]]
    assert as_array(A.bfloat16()).dtype == np.float32

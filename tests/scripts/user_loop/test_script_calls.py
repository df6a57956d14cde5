"""A script's calls of torch's clipping functions wait for the whole gradient."""

from __future__ import annotations

import contextvars
from typing import Any

import pytest
import torch
from torch import nn

from coterie.scripts.user_loop.steps.script_calls import take_over_clipping


@pytest.mark.parametrize("is_own", [True, False])
def test_a_clip_is_taken_over_for_parameters_that_agents_share(is_own: bool) -> None:
    parameter, clips = nn.Parameter(torch.zeros(2)), list[Any]()
    parameter.grad = torch.tensor([3.0, 4.0])

    def run() -> None:
        take_over_clipping(lambda clip, parameters: is_own and not clips.append(clip))
        assert nn.utils.clip_grad_norm_(iter([parameter]), max_norm=1.0) == 5
        nn.utils.clip_grad_value_(parameter, 0.5)

    contextvars.copy_context().run(run)
    assert (parameter.grad.tolist() == [3, 4]) == is_own
    for clip in clips:
        clip()
    assert parameter.grad.tolist() == [0.5, 0.5]


def test_an_infinite_norm_is_an_error_where_a_script_wants_it() -> None:
    parameter = nn.Parameter(torch.zeros(1))
    parameter.grad = torch.tensor([torch.inf])

    def run() -> None:
        take_over_clipping(lambda clip, parameters: True)
        with pytest.raises(RuntimeError, match="non-finite"):
            nn.utils.clip_grad_norm_(parameter, 1.0, error_if_nonfinite=True)

    contextvars.copy_context().run(run)

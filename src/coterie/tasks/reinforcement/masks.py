"""Helpers for action masks, in which True marks an allowed action.

Legend: B observations, A discrete actions.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from coterie.machine.dependencies.signatures import signature_of

FORBIDDEN_LOGIT = -1e9  # finite, because -inf would make the entropy NaN

Act = Callable[..., Tensor]  # maps observations and an optional `action_mask` to actions


def masked(logits_BA: Tensor, masks_BA: Tensor | None) -> Tensor:
    """Return logits that give forbidden actions zero probability."""
    return logits_BA if masks_BA is None else logits_BA.masked_fill(~masks_BA, FORBIDDEN_LOGIT)


def best_allowed(values_BA: Tensor, masks_BA: Tensor | None) -> Tensor:
    """Return the allowed action with the highest value in each row.

    >>> best_allowed(torch.tensor([[1.0, 2.0, 3.0]]), torch.tensor([[True, True, False]]))
    tensor([1])
    """
    if masks_BA is not None:
        values_BA = values_BA.masked_fill(~masks_BA.to(values_BA.device), -torch.inf)
    return values_BA.argmax(1)


def as_tensor(masks_BA: NDArray[np.bool_] | None, device: torch.device) -> Tensor | None:
    """Convert optional masks to a tensor on a device."""
    return None if masks_BA is None else torch.from_numpy(masks_BA).to(device)


def join_masks(
    masks: Sequence[NDArray[np.bool_] | None], counts: Sequence[int]
) -> NDArray[np.bool_] | None:
    """Concatenate the masks of several steps. A step without a mask allows every action."""
    num_choices = next((each.shape[1] for each in masks if each is not None), 0)
    if not num_choices:
        return None
    return np.concatenate(
        [
            np.ones((count, num_choices), dtype=bool) if each is None else each
            for each, count in zip(masks, counts, strict=True)
        ]
    )


def takes_mask(act: Act) -> bool:
    """Return whether a policy has a parameter `action_mask`."""
    function = act.forward if isinstance(act, torch.nn.Module) else act
    try:
        return "action_mask" in signature_of(function).parameters
    except ValueError:  # compiled code has no signature
        return False


def call_policy(act: Act, observations_B: Tensor, masks_BA: Any) -> Tensor:
    """Call a policy, and pass it the masks if it accepts them."""
    if masks_BA is None or not takes_mask(act):
        return act(observations_B)
    return act(observations_B, action_mask=torch.as_tensor(masks_BA, device=observations_B.device))

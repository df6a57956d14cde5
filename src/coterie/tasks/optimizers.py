"""Optimizers that job files can name."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import nn

IS_HEAD = "is_new_head"  # marks parameters, because an optimizer is not told their names


def fine_tuning_adamw(
    parameters: Sequence[nn.Parameter], lr: float, head_lr: float, weight_decay: float = 0.01
) -> torch.optim.AdamW:
    """Create AdamW with a learning rate of its own for the new head of a pretrained model.

    At the small rate that preserves the pretrained features, the head would barely learn.

    Args:
        parameters: The trainable parameters of the model that `task.pretrained` names.
        lr: The learning rate of the pretrained layers.
        head_lr: The learning rate of the head.
        weight_decay: The weight decay of all layers.

    Returns:
        The optimizer, whose first parameter group holds the pretrained layers.
    """
    groups = [
        {"params": [p for p in parameters if IS_HEAD not in vars(p)], "lr": lr},
        {"params": [p for p in parameters if IS_HEAD in vars(p)], "lr": head_lr},
    ]
    return torch.optim.AdamW(groups, weight_decay=weight_decay, fused=True)

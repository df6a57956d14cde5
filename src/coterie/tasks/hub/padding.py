"""Lets the linear layers of a transformer skip padding, which is about half of a usual batch.

Shape suffixes: B is the number of texts, T of positions, N of real tokens, and E of features.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode

from coterie.tasks.mixed_precision import attention_bias

# In these models, padding reaches no real token. Others may pool or convolve across it.
KNOWN_TYPES = ("bert", "distilbert", "roberta", "xlm-roberta", "t5", "mt5", "bart", "marian")
SKIPPING_PASS_TOKENS = 768  # With cheap padding, a further pass has to save this much of it.


def can_skip_padding(model: Any) -> bool:
    is_eager = model.training and not torch.compiler.is_compiling()
    return is_eager and model.config.model_type in KNOWN_TYPES and model.device.type == "cpu"


def skipping_padding(model: Any, *masks_BT: Tensor) -> AbstractContextManager[object]:
    """Skip the padding while a model trains. Each mask marks the tokens of one sequence."""
    return _RealTokens(masks_BT) if can_skip_padding(model) else nullcontext()


def model_mask(model: Any, mask_BT: Tensor) -> Tensor:
    """Return a model's `attention_mask`. transformers waits for a GPU to inspect one of padding."""
    if mask_BT.is_cpu or model.config.model_type not in KNOWN_TYPES:
        return mask_BT.long()
    return attention_bias(mask_BT[:, None, None, :])


class _RealTokens(TorchFunctionMode):
    def __init__(self, masks_BT: tuple[Tensor, ...]) -> None:
        if masks_BT[0].shape == masks_BT[-1].shape:  # Only its shape tells which one a layer reads.
            masks_BT = (masks_BT[0] | masks_BT[-1],)
        # A text without tokens attends to its padding.
        padded = (each for each in masks_BT if each[:, 0].all() and not each.all())
        self._rows = {each.shape: each.flatten().nonzero()[:, 0] for each in padded}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        rows_N = self._rows.get(args[0].shape[:-1]) if func in (F.linear, F.dropout) else None
        if rows_N is None:
            return func(*args, **(kwargs or {}))
        inputs_BTE, *others = args
        real_NE = func(inputs_BTE.flatten(0, 1).index_select(0, rows_N), *others, **(kwargs or {}))
        shape = inputs_BTE.shape[:2]
        zeros = real_NE.new_zeros(shape.numel(), real_NE.shape[1])
        return zeros.index_add_(0, rows_N, real_NE).unflatten(0, shape)

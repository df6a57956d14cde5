"""Encodes the activations and gradients that pass between training stages.

Shape suffixes: T tokens, D hidden size, K outlier channels, G groups of channels, C their channels.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
import torch.nn.functional as F
from torch import Tensor

EXACT = "exact"
BFLOAT16 = "bfloat16"
INT8 = "int8"
LOSSY_CODECS = (INT8, BFLOAT16)  # the smallest first
GROUP_CHANNELS = 64  # that share a scale
# A few channels of a language model are far larger than the rest, and would dominate the scales.
NUM_OUTLIERS = 8


def gradient_codec(codec: str) -> str:
    """Return the codec of gradients. They keep 16 bits, since held-out loss cannot test them."""
    return EXACT if codec == EXACT else BFLOAT16


def encode(hidden: Tensor, codec: str, num_exact: int = 0) -> dict[str, Tensor]:
    """Return the tensors to send for hidden states, whose last axis holds the channels.

    The last `num_exact` channels are sent unchanged.

    >>> hidden = torch.linspace(-1, 1, 200).reshape(2, 100)
    >>> float((decode(encode(hidden, INT8), "cpu") - hidden).abs().max()) < 1 / 250
    True
    """
    hidden = hidden.detach()
    if codec == EXACT:
        return {"hidden": hidden.cpu()}
    if num_exact:
        lossy, exact = torch.split(hidden, [hidden.shape[-1] - num_exact, num_exact], -1)
        return {**encode(lossy, codec), "exact": exact.cpu()}
    like = torch.empty(0, dtype=hidden.dtype)
    if codec == BFLOAT16:
        return {"hidden": hidden.bfloat16().cpu(), "like": like}
    width = hidden.shape[-1]
    channels_K = hidden.reshape(-1, width).abs().amax(0).topk(min(NUM_OUTLIERS, width)).indices
    rest_TD = F.pad(hidden.float().index_fill(-1, channels_K, 0), (0, -width % GROUP_CHANNELS))
    rest_TGC = torch.unflatten(rest_TD, -1, (-1, GROUP_CHANNELS))
    scales_TG = (rest_TGC.abs().amax(-1) / 127).clamp_min(torch.finfo().tiny)
    codes_TD = (rest_TGC / scales_TG[..., None]).round().flatten(-2)[..., :width]
    return {
        "hidden": codes_TD.to(torch.int8).contiguous().cpu(),
        "like": like,
        "scales": scales_TG.cpu(),
        "channels": channels_K.cpu(),
        "outliers": hidden[..., channels_K].float().cpu(),
    }


def decode(tensors: Mapping[str, Tensor], device: torch.device | str) -> Tensor:
    """Return the hidden states that `encode` was given, as a new leaf on `device`."""
    hidden = tensors["hidden"].detach().to(device)
    if "scales" in tensors:
        scales_TD = tensors["scales"].to(device).repeat_interleave(GROUP_CHANNELS, -1)
        hidden = hidden * scales_TD[..., : hidden.shape[-1]]
        hidden[..., tensors["channels"].to(device)] = tensors["outliers"].to(device)
    hidden = hidden.to(tensors["like"].dtype) if "like" in tensors else hidden
    return torch.cat([hidden, tensors["exact"].to(device)], -1) if "exact" in tensors else hidden

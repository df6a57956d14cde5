"""Packs several texts into each row of an encoder's layers, so that a GPU computes little padding.

The model embeds the padded texts as usual, which gives each token its position. Its layers then
get the packed rows, with a mask that keeps the texts apart, and their output is unpacked again.

Shape suffixes: B is the number of texts, T of their positions, R of rows, S of the slots of a row,
and E the width of an embedding.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from coterie.machine.compute.host_copies import to_device
from coterie.tasks.mixed_precision import attention_bias

# The layers of these models know nothing of positions. Each name is that of their container.
LAYERS = dict.fromkeys(("bert", "roberta", "xlm-roberta"), "encoder") | {
    "distilbert": "transformer"
}
SLOT_MULTIPLE = 8  # The fused attention would copy a mask of another width in every layer.
NO_TEXT = -1


def can_pack(config: Any) -> bool:
    """Return whether packing leaves the outputs of a model with this configuration unchanged."""
    return config.model_type in LAYERS and not getattr(config, "is_decoder", False)


def packed_tokens(lengths: Sequence[int]) -> int:
    """Return the number of tokens that the layers compute for these texts, including padding.

    >>> packed_tokens([13, 3, 9, 6, 1]), packed_tokens([5, 5])
    (32, 10)
    """
    if min(lengths) == max(lengths):
        return sum(lengths)
    num_slots = _row_slots(lengths)
    return (max(first_slots(lengths, num_slots)) // num_slots + 1) * num_slots


def _row_slots(lengths: Sequence[int]) -> int:
    return math.ceil(max(lengths) / SLOT_MULTIPLE) * SLOT_MULTIPLE


def first_slots(lengths: Sequence[int], num_slots: int) -> list[int]:
    """Return where each text starts among the slots of all rows, by first-fit decreasing.

    >>> first_slots([3, 8, 4, 5], 8)
    [13, 0, 16, 8]
    """
    starts = [0] * len(lengths)
    used: list[int] = []
    for text in sorted(range(len(lengths)), key=lengths.__getitem__, reverse=True):
        fitting = (row for row, num in enumerate(used) if num + lengths[text] <= num_slots)
        row = next(fitting, len(used))
        if row == len(used):
            used.append(0)
        starts[text] = row * num_slots + used[row]
        used[row] += lengths[text]
    return starts


@contextmanager
def packing(encoder: Any, lengths: Sequence[int]) -> Iterator[None]:
    """Pack the texts of the encoder's next pass, which must be padded to the longest one."""
    base = encoder.base_model
    if min(lengths) == max(lengths):  # Without a mask, attention can use its fastest kernel.
        with _replacing_mask(base, None):
            yield
        return
    sources_RS, texts_RS, slots_BT = (to_device(each, encoder.device) for each in _layout(lengths))

    def pack(module: nn.Module, inputs: object, hidden_BTE: Tensor) -> Tensor:
        return _gather(hidden_BTE, sources_RS)

    def unpack(module: nn.Module, inputs: object, outputs: Any) -> None:
        outputs.last_hidden_state = _gather(outputs.last_hidden_state, slots_BT)

    mask_R1SS = attention_bias(texts_RS[:, None, :, None] == texts_RS[:, None, None, :])
    with (
        _replacing_mask(base, mask_R1SS),
        base.embeddings.register_forward_hook(pack),
        base.get_submodule(LAYERS[base.config.model_type]).register_forward_hook(unpack),
    ):
        yield


def _layout(lengths: Sequence[int]) -> tuple[Tensor, Tensor, Tensor]:
    """Return the position and the text that fill each slot, and the slot of each position.

    Unused slots and padding repeat another token. No result depends on them.
    """
    width = max(lengths)
    num_slots = _row_slots(lengths)
    starts_B = np.array(first_slots(lengths, num_slots))
    places_T = np.arange(width)
    slots_BT = starts_B[:, None] + places_T
    is_real_BT = places_T < np.array(lengths)[:, None]
    shape = starts_B.max() // num_slots + 1, num_slots
    sources_RS = np.zeros(shape, np.int64)
    texts_RS = np.full(shape, NO_TEXT, np.int64)
    positions = np.flatnonzero(is_real_BT)
    sources_RS.put(slots_BT[is_real_BT], positions)
    texts_RS.put(slots_BT[is_real_BT], positions // width)
    slots_BT %= sources_RS.size
    return torch.from_numpy(sources_RS), torch.from_numpy(texts_RS), torch.from_numpy(slots_BT)


def _gather(hidden: Tensor, places: Tensor) -> Tensor:
    return hidden.flatten(0, 1).index_select(0, places.flatten()).view(*places.shape, -1)


@contextmanager
def _replacing_mask(base: nn.Module, mask: Tensor | None) -> Iterator[None]:
    """Pass a finished mask, because transformers waits for the GPU to inspect one of padding."""

    def replace(module: nn.Module, args: Any, kwargs: dict[str, Any]) -> Any:
        return args, kwargs | {"attention_mask": mask}

    with base.register_forward_pre_hook(replace, with_kwargs=True):
        yield

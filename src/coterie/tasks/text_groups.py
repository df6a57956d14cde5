"""Runs an encoder on groups of texts of similar length, so that it computes little padding.

A GPU gets all texts in one group, because a pass costs it much more time. They are packed for the
training of a known model, and otherwise padded to the longest.

Shape suffixes: B is the number of texts, T of tokens, and E the width of an embedding.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from coterie.machine.compute.host_copies import to_device
from coterie.machine.dependencies.torch_modules import device_of
from coterie.tasks.text_packing import can_pack, packing

ROWS_AT_ONCE = 4096  # Counting the tokens of a whole table must not copy it.
PASS_TOKENS = 48  # On a CPU, one more pass over the weights costs about as much as these tokens.


def length_groups(lengths: Sequence[int], pass_tokens: int = PASS_TOKENS) -> list[list[int]]:
    """Return the indices of each group, with its longest text last, at the lowest total cost.

    >>> length_groups([200, 5, 9, 190]), length_groups([9, 5])
    ([[1, 2], [3, 0]], [[1, 0]])
    """
    order = sorted(range(len(lengths)), key=lengths.__getitem__)
    stops = {lengths[index]: stop for stop, index in enumerate(order, 1)}
    best = {0: (0, 0)}  # the cost of the shortest texts, and where their last group starts
    for length, stop in stops.items():
        best[stop] = min(
            (c + pass_tokens + length * (stop - at), at) for at, (c, _) in best.items()
        )
    groups = []
    while order:
        start = best[len(order)][1]
        groups.append(order[start:])
        del order[start:]
    return groups[::-1]


def padded_tokens(lengths: Sequence[int]) -> int:
    """Return the number of tokens that a CPU computes for these texts, including the padding."""
    return sum(len(group) * lengths[group[-1]] for group in length_groups(lengths))


def mean_longest(lengths: Sequence[int], num_texts: int) -> float:
    """Return the expected length of the longest of several texts that are drawn at random.

    >>> mean_longest([10, 30], 1), mean_longest([10, 30], 2)
    (20.0, 25.0)
    """
    is_within = np.linspace(0, 1, len(lengths) + 1) ** num_texts
    return float(np.sort(lengths) @ np.diff(is_within))


def text_lengths(tokens_BT: Tensor) -> list[int]:
    """Return the length of each text. Negative IDs are padding, and an empty text counts as 1."""
    ends_T = torch.arange(1, tokens_BT.shape[1] + 1, dtype=torch.int32)
    parts = [((each >= 0) * ends_T).amax(1) for each in torch.split(tokens_BT, ROWS_AT_ONCE)]
    return torch.cat(parts).clamp(min=1).tolist()


def without_padding(tokens_BT: Tensor) -> Tensor:
    """Remove the columns that no text reaches. A GPU would lose more by waiting for the lengths."""
    if _is_traced(tokens_BT) or not tokens_BT.is_cpu or not len(tokens_BT):
        return tokens_BT
    if torch.func.debug_unwrap(tokens_BT) is not tokens_BT:  # `vmap` needs one shape for all.
        return tokens_BT
    return tokens_BT[:, : max(1, int((tokens_BT.amax(0) >= 0).sum()))]


def encode_texts(
    encoder: Any,
    tokens_BT: Tensor,
    pool: Callable[[Any, Tensor], Tensor] | None = None,
    pass_tokens: int = PASS_TOKENS,
) -> Tensor:
    """Return a vector for each text, which is the mean of the encoder's outputs by default.

    The tokens should be on the host. If they are on a GPU, reading their lengths waits for it.
    """
    pool = pool or _mean_output
    device = device_of(encoder)
    if _is_traced(tokens_BT) or not len(tokens_BT):
        return pool(encoder, tokens_BT if tokens_BT.device == device else tokens_BT.to(device))
    lengths = text_lengths(on_host_BT := tokens_BT.cpu())
    if device.type != "cpu":
        # A text without tokens attends to its padding. Hooks would disturb a server's threads.
        has_tokens = int((on_host_BT >= 0).sum()) == sum(lengths)
        is_packed = has_tokens and encoder.training and can_pack(encoder.config)
        with packing(encoder, lengths) if is_packed else nullcontext():
            return pool(encoder, to_device(tokens_BT[:, : max(lengths)].contiguous(), device))
    groups = length_groups(lengths, pass_tokens)
    parts = [tokens_BT[group, : lengths[group[-1]]] for group in groups]
    with _one_lookup(encoder.get_input_embeddings(), [each.clamp(min=0) for each in parts]):
        means_BE = torch.cat([pool(encoder, each) for each in parts])
    return means_BE[torch.tensor([index for group in groups for index in group]).argsort()]


def _is_traced(tokens_BT: Tensor) -> bool:
    """Return whether the tokens stand for others, whose lengths are not known yet."""
    is_recorded = torch.compiler.is_compiling() or torch.jit.is_tracing()  # type: ignore[attr-defined, no-untyped-call]
    return bool(is_recorded or tokens_BT.is_meta)


def _mean_output(encoder: Any, tokens_BT: Tensor) -> Tensor:
    mask_BT = (tokens_BT >= 0).long()
    outputs = encoder(input_ids=tokens_BT.clamp(min=0), attention_mask=mask_BT)
    total_BE: Tensor = (outputs.last_hidden_state * mask_BT[..., None]).sum(1)
    return total_BE / mask_BT.sum(1, True).clamp(min=1)


@contextmanager
def _one_lookup(embedding: object, parts: Sequence[Tensor]) -> Iterator[None]:
    """Embed all groups in one call, because each call allocates a dense weight gradient."""
    if len(parts) == 1 or type(embedding) is not nn.Embedding or not embedding.training:
        yield
        return
    rows = embedding(torch.cat([each.flatten() for each in parts]))
    found = [*zip(parts, rows.split([each.numel() for each in parts]), strict=True)]

    def reuse(module: nn.Module, inputs: tuple[Tensor, ...], output: Tensor) -> Tensor:
        same = (own for tokens, own in found if inputs and torch.equal(tokens, inputs[0]))
        return next(same, output).view_as(output).clone()  # Some models add to it in place.

    with embedding.register_forward_hook(reuse):
        yield

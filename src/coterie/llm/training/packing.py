"""Packs examples of different lengths into micro-batches without padding.

Shape suffixes: T tokens of a micro-batch, L those that predict a label.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from coterie.llm.training_data.chat_examples import Example
from coterie.machine.dependencies.torch_modules import IGNORED


@dataclass(frozen=True)
class MicroBatch:
    """The inputs of several examples in one row, and the labels that they predict."""

    tokens_T: Tensor
    lengths: tuple[int, ...]  # of each example in the row
    positions_L: Tensor  # in the row
    labels_L: Tensor
    with_images: Example | None = None  # the row's only example, if it has images

    @classmethod
    def of(cls, examples: Sequence[Example]) -> MicroBatch:
        """Join examples, and shift their labels by one token.

        >>> example = {"input_ids": np.array([4, 5, 6, 7]), "labels": np.array([-100, -100, 6, 7])}
        >>> joined = MicroBatch.of([example, example])
        >>> joined.tokens_T.tolist(), joined.positions_L.tolist(), joined.labels_L.tolist()
        ([4, 5, 6, 4, 5, 6], [1, 2, 4, 5], [6, 7, 6, 7])
        """
        sized = [(example, input_length(example)) for example in examples]
        tokens_T = torch.from_numpy(np.concatenate([e["input_ids"][:n] for e, n in sized]))
        labels_T = torch.from_numpy(np.concatenate([e["labels"][1 : n + 1] for e, n in sized]))
        positions_L = (labels_T != IGNORED).nonzero()[:, 0]
        lengths = tuple(n for _, n in sized)
        with_images = [e for e in examples if "images" in e]
        return cls(tokens_T, lengths, positions_L, labels_T[positions_L], *with_images)


def input_length(example: Example) -> int:
    """Return the number of tokens before the last label. Later tokens do not affect the loss."""
    return int(np.flatnonzero(example["labels"] != IGNORED)[-1])


def count_labels(examples: Iterable[Example]) -> int:
    """Return the number of tokens that the loss is averaged over."""
    return sum(int(np.count_nonzero(example["labels"][1:] != IGNORED)) for example in examples)


def pack(examples: Sequence[Example], max_tokens: int) -> list[MicroBatch]:
    """Pack examples into rows of `max_tokens`. One that is longer or has images stays alone."""
    rows: list[list[Example]] = []
    free_tokens: list[int] = []
    for example in sorted(examples, key=input_length, reverse=True):
        length = max_tokens + 1 if "images" in example else input_length(example)
        row = next((n for n, free in enumerate(free_tokens) if free >= length), len(rows))
        if row == len(rows):
            rows.append([])
            free_tokens.append(max_tokens)
        rows[row].append(example)
        free_tokens[row] -= length
    return [MicroBatch.of(row) for row in rows]

"""Packs the samples of an objective into rows, in which equal beginnings are computed once.

Shape suffixes: T tokens of a row, L labels.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from coterie.llm.training.packing import count_labels, input_length
from coterie.llm.training.token_tree import shared_length
from coterie.llm.training_data.chat_examples import IGNORED, Example


@dataclass(frozen=True)
class Sample:
    """Examples whose loss is computed together, such as a pair or a single response."""

    examples: Sequence[Example]
    weight: float  # its part of the number by which the summed loss of a step is divided
    inputs: Mapping[str, Tensor] = field(default_factory=dict)  # of the loss, a row for each label
    candidates_LK: Tensor | None = None  # the tokens that are scored in place of each label
    has_gradient: bool = True

    @property
    def num_labels(self) -> int:
        """The number of tokens that the loss reads."""
        return count_labels(self.examples)


class Row:
    """The tokens of some samples as a `TokenTree`, or one after the other without `shares`."""

    def __init__(self, shares: bool) -> None:
        self.numbers: list[int] = []  # of its samples
        self._shares = shares
        self.num_tokens = 0
        self._last = self._path = np.zeros(0, np.int64)  # the last example's tokens, and places
        self._parts: list[tuple[NDArray[np.int64], ...]] = []

    def added_tokens(self, sample: Sample) -> int:
        """Return the number of tokens by which a sample would lengthen the row."""
        inputs = [*map(_inputs, sample.examples)]
        return sum(
            len(each) - self._shared(before, each)
            for before, each in zip([self._last, *inputs], inputs, strict=False)
        )

    def add(self, number: int, sample: Sample) -> None:
        """Append a sample."""
        self.numbers.append(number)
        for example in sample.examples:
            tokens = _inputs(example)
            positions = np.arange(self._shared(self._last, tokens), len(tokens))
            places = self.num_tokens + np.arange(len(positions))
            self._path = np.concatenate([self._path[: len(tokens) - len(positions)], places])
            self._last, self.num_tokens = tokens, self.num_tokens + len(positions)
            labels = example["labels"][1 : len(tokens) + 1]
            is_label = labels != IGNORED
            self._parts.append(
                (tokens[positions], positions, self._path[is_label], labels[is_label])
            )

    def tensors(self) -> list[Tensor]:
        """Return the tokens, their positions, the places that predict labels, and the labels."""
        return [torch.from_numpy(np.concatenate(each)) for each in zip(*self._parts, strict=True)]

    def _shared(self, before: NDArray[np.int64], tokens: NDArray[np.int64]) -> int:
        return shared_length(before, tokens) if self._shares else 0


def _inputs(example: Example) -> NDArray[np.int64]:
    return example["input_ids"][: input_length(example)]


def pack_samples(samples: Sequence[Sample], max_tokens: int, shares: bool) -> list[Row]:
    """Pack the samples that have a gradient. One that exceeds `max_tokens` gets its own row."""
    numbers = [number for number, sample in enumerate(samples) if sample.has_gradient]
    rows: list[Row] = []
    for number in sorted(numbers, key=lambda n: samples[n].examples[0]["input_ids"].tolist()):
        if not rows or rows[-1].num_tokens + rows[-1].added_tokens(samples[number]) > max_tokens:
            rows.append(Row(shares))
        rows[-1].add(number, samples[number])
    return rows

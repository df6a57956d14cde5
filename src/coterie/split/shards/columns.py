"""Lays out everything that crosses a cut as the columns of one tensor, with a row for each token.

The hidden state comes first. The side inputs of later blocks follow, such as per-layer embeddings,
and then the token ids if a block reads them. Shape suffixes: T tokens, W columns.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from coterie.errors import JobError
from coterie.split.shards.flow import Flow
from coterie.split.shards.passes import Arguments, Key

BASE, NUM_DIGITS = 256, 3  # of a token id; bfloat16 holds each digit exactly
PROBE_TOKENS = 2, 3


@dataclass(frozen=True)
class Field:
    """A tensor with one axis for the tokens, and the blocks that receive it."""

    shape: tuple[int, ...]  # without that axis
    axis: int
    uses: tuple[tuple[int, Key], ...] = ()  # pairs of a block and an argument

    @classmethod
    def of(cls, probes: Sequence[Tensor], uses: Sequence[tuple[int, Key]] = ()) -> Field:
        """Describe a tensor by its values in two passes with `PROBE_TOKENS`."""
        pairs = [*zip(*(each.shape for each in probes), strict=True)]
        axes = [axis for axis, (first, second) in enumerate(pairs) if first != second]
        if [pairs[axis] for axis in axes] != [PROBE_TOKENS]:
            raise JobError(
                "This model cannot be split, because its blocks receive a tensor that does not "
                "have one row for each token. Use an agent that can hold all of it."
            )
        return cls(tuple(first for first, second in pairs if first == second), axes[0], tuple(uses))

    @property
    def width(self) -> int:
        """The number of values for each token."""
        return math.prod(self.shape)

    def flatten(self, tensor: Tensor) -> Tensor:
        """Return the tensor in the shape (1, T, W)."""
        if self._is_flat:
            return tensor
        return tensor.movedim(self.axis, 0).reshape(1, -1, self.width)

    def restore(self, values_1TW: Tensor) -> Tensor:
        """Undo `flatten`."""
        if self._is_flat:
            return values_1TW
        return values_1TW.reshape(-1, *self.shape).movedim(0, self.axis).contiguous()

    @property
    def _is_flat(self) -> bool:
        return self.axis == 1 and self.shape == (1, self.width)


@dataclass(frozen=True)
class Columns:
    """The layout at each cut, which is named by the number of blocks before it."""

    hidden: Field
    sides: tuple[Field, ...]  # in the order in which they stop being needed
    num_digits: int

    @classmethod
    def of(cls, flow: Flow, probes: Sequence[Sequence[Arguments]]) -> Columns:
        """Measure the layout from the arguments of every block in two passes."""
        uses: dict[int, list[tuple[int, Key]]] = {}  # A tensor that blocks share is sent once.
        for block, keys in enumerate(flow.side_inputs):
            for key in keys:
                uses.setdefault(id(probes[0][block][key]), []).append((block, key))
        sides = [
            Field.of([calls[each[0][0]][each[0][1]] for calls in probes], each)
            for each in sorted(uses.values(), key=lambda each: each[-1][0])
        ]
        hidden = Field.of([calls[0][0] for calls in probes])
        return cls(hidden, tuple(sides), NUM_DIGITS if flow.needs_tokens else 0)

    def width(self, cut: int) -> int:
        """Return the number of values that cross a cut for each token."""
        return self.hidden.width + sum(each.width for each in self._after(cut)) + self.num_digits

    def pack(self, calls: Sequence[Arguments], tokens_T: Tensor) -> Tensor:
        """Return what crosses cut 0, given the arguments of the blocks."""
        parts = [self.hidden.flatten(calls[0][0])]
        parts += [each.flatten(calls[each.uses[0][0]][each.uses[0][1]]) for each in self.sides]
        if self.num_digits:
            digits = tokens_T[None, :, None] // self._place_values(tokens_T) % BASE
            parts.append(digits.to(parts[0]))
        return parts[0] if len(parts) == 1 else torch.cat(parts, -1)

    def read_hidden(self, packed_1TW: Tensor) -> Tensor:
        """Return the hidden state in the shape that the model uses."""
        if packed_1TW.shape[-1] > self.hidden.width:
            packed_1TW = packed_1TW[..., : self.hidden.width]
        return self.hidden.restore(packed_1TW)

    def read_sides(self, packed_1TW: Tensor, cut: int) -> Mapping[int, Arguments]:
        """Return the side inputs of each block after a cut."""
        found: dict[int, Arguments] = {}
        if fields := self._after(cut):
            widths = [self.hidden.width, *(each.width for each in fields), self.num_digits]
            # With one split, the backward pass fills one gradient instead of one for each field.
            for field, values in zip(
                fields, torch.split(packed_1TW, widths, -1)[1:-1], strict=True
            ):
                restored = field.restore(values)
                for block, key in field.uses:
                    found.setdefault(block, {})[key] = restored
        return found

    def read_tokens(self, packed_1TW: Tensor) -> Tensor | None:
        """Return the token ids, if they are sent."""
        if not self.num_digits:
            return None
        digits = packed_1TW[0, :, -self.num_digits :].long()
        return (digits * self._place_values(digits)).sum(-1)

    def repack(self, hidden: Tensor, packed_1TW: Tensor, cut: int) -> Tensor:
        """Return what crosses a cut, given its hidden state and what crossed an earlier cut."""
        flat_1TW = self.hidden.flatten(hidden)
        num_others = self.width(cut) - self.hidden.width
        return torch.cat([flat_1TW, packed_1TW[..., -num_others:]], -1) if num_others else flat_1TW

    def _after(self, cut: int) -> list[Field]:
        return [each for each in self.sides if each.uses[-1][0] >= cut]

    def _place_values(self, like: Tensor) -> Tensor:
        return like.new_tensor([BASE**place for place in range(self.num_digits)])

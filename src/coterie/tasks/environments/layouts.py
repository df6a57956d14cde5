"""Describes how the values of Gymnasium spaces are laid out in a policy's arrays.

Legend: A discrete actions, X action dimensions, M entries of an action mask.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

import numpy as np
from numpy.typing import NDArray

MIN_IMAGE_SIDE = 36  # the CNN reduces this size to one pixel
MAX_CHANNELS = 4
MAX_PIXEL = 255
MAX_CODE = 31  # bytes up to this value are codes or counts, and are not scaled
HUGE_BOUND = 1e8  # bounds of this size are treated as infinite


@dataclass(frozen=True)
class Part:
    """One array of an observation: either the whole observation or an entry of a Dict or Tuple."""

    start: int  # in the flattened observation
    shape: tuple[int, ...]
    max_byte: int | None = None  # the largest value, if the array consists of bytes

    @property
    def columns(self) -> slice:
        """The slice of the flattened observation that holds this array."""
        return slice(self.start, self.start + math.prod(self.shape))

    @property
    def is_image(self) -> bool:
        """Whether this is an image or a frame stack that is large enough for the CNN.

        >>> Part(0, (84, 84), 255).is_image, Part(0, (84, 84)).is_image
        (True, False)
        """
        shape = self.shape
        if len(shape) == 2:
            return self.max_byte is not None and min(shape) >= MIN_IMAGE_SIDE
        if len(shape) == 4:
            channels, *sides = sorted(shape[1:])
            return channels <= MAX_CHANNELS and min(sides) >= MIN_IMAGE_SIDE
        return len(shape) == 3 and sorted(shape)[1] >= MIN_IMAGE_SIDE

    @property
    def is_ambiguous(self) -> bool:
        """Whether the bytes could be pixels or codes. MiniGrid also declares 0 to 255 for codes."""
        return self.max_byte == MAX_PIXEL and not self.is_image

    @property
    def divisor(self) -> int:
        """The number by which this array is divided before the network reads it.

        >>> [Part(0, (7, 7), max_byte).divisor for max_byte in (None, 10, 255)]
        [1, 1, 255]
        """
        return self.max_byte if self.max_byte and self.max_byte > MAX_CODE else 1


@dataclass(frozen=True, eq=False)
class Choices:
    """A discrete action space. A multi-discrete space is flattened into its combinations."""

    actions_A: NDArray[Any]  # the environment's action for each choice
    sizes: tuple[int, ...]  # of each dimension

    def allowed(self, mask: Any) -> NDArray[np.bool_]:
        """Return the combinations that a mask allows. An all-zero dimension forbids nothing.

        >>> Choices(np.zeros((6, 2)), (2, 3)).allowed(([0, 1], [1, 0, 1])).nonzero()[0].tolist()
        [3, 5]
        """
        return functools.reduce(np.logical_and.outer, _split_mask(mask, self.sizes)).ravel()

    def action(self, choice: NDArray[Any]) -> Any:
        """Convert the index of a combination to the environment's action."""
        return self.actions_A[int(choice)].copy()


def _split_mask(mask: Any, sizes: tuple[int, ...]) -> list[NDArray[np.bool_]]:
    dimensions = mask if isinstance(mask, tuple) else [mask]
    mask_M = np.concatenate([np.ravel(each) for each in dimensions]) != 0
    if len(mask_M) != sum(sizes):
        raise ValueError(f"it has {len(mask_M)} entries instead of {sum(sizes)}")
    parts = (mask_M[end - n : end] for n, end in zip(sizes, accumulate(sizes), strict=True))
    return [part | ~part.any() for part in parts]


@dataclass(frozen=True, eq=False)
class Bounds:
    """A continuous action space. An action is `offset + scale * output`, clipped to the bounds."""

    low_X: NDArray[Any]
    high_X: NDArray[Any]
    offset_X: NDArray[np.float64]
    scale_X: NDArray[np.float64]
    shape: tuple[int, ...]
    is_bounded: bool  # whether [-1, 1] covers the range of every dimension

    @classmethod
    def of(cls, low: NDArray[Any], high: NDArray[Any], space_version: int) -> Bounds:
        """Scale the bounded dimensions, and offset the others to the allowed value nearest to zero.

        >>> bounds = Bounds.of(np.array([10, 5, -1e30]), np.array([30, np.inf, 1e30]), 2)
        >>> bounds.action(np.array([0.5, 0.5, 0.5])).tolist()
        [25.0, 5.5, 0.5]
        """
        low_X, high_X = low.ravel().astype(np.float64), high.ravel().astype(np.float64)
        if space_version == 1:
            start_X = np.zeros_like(low_X)
            is_scaled_X = np.full(len(low_X), np.isfinite(np.stack([low_X, high_X])).all())
        else:
            start_X = np.clip(0.0, low_X, high_X)
            reach_X = np.maximum(high_X - start_X, start_X - low_X)
            is_scaled_X = reach_X < HUGE_BOUND * np.maximum(1.0, np.abs(start_X))
        first_X, last_X = (np.where(is_scaled_X, each / 2, 0.0) for each in (low_X, high_X))
        offset_X = np.where(is_scaled_X, first_X + last_X, start_X)
        scale_X = np.where(is_scaled_X, last_X - first_X, 1.0)
        return cls(low.ravel(), high.ravel(), offset_X, scale_X, low.shape, bool(is_scaled_X.all()))

    def action(self, outputs_X: NDArray[Any]) -> NDArray[Any]:
        """Convert a policy's outputs to the environment's action."""
        if self.is_bounded:  # replaying saved episodes needs exactly this rounding
            scaled_X = self.low_X + (outputs_X + 1.0) / 2 * (self.high_X - self.low_X)
        else:
            scaled_X = self.offset_X + self.scale_X * outputs_X
        clipped_X: NDArray[Any] = np.minimum(np.maximum(scaled_X, self.low_X), self.high_X)
        return clipped_X.astype(self.low_X.dtype).reshape(self.shape)


@dataclass(frozen=True, eq=False)
class Factors:
    """An action space with separate outputs for each dimension. The discrete ones come first."""

    starts: tuple[int, ...]
    sizes: tuple[int, ...]
    bounds: Bounds | None

    def allowed(self, mask: Any) -> NDArray[np.bool_]:
        """Return the allowed choices of each dimension. An all-zero dimension forbids nothing."""
        return np.concatenate(_split_mask(mask, self.sizes))

    def action(self, chosen: NDArray[Any]) -> NDArray[Any]:
        """Convert indices and continuous outputs to the environment's values, in one row."""
        num = len(self.sizes)
        continuous = self.bounds.action(chosen[num:]) if self.bounds else np.empty(0)
        return np.concatenate([chosen[:num] + self.starts, continuous])


@dataclass(frozen=True)
class Leaf:
    """One array of a space, in the form that the environment uses."""

    shape: tuple[int, ...]
    dtype: str
    ranges: tuple[range, ...] = ()  # of each value, if they are discrete

    @property
    def size(self) -> int:
        return math.prod(self.shape)


type Tree = Leaf | dict[Any, Tree] | tuple[Tree, ...] | None


def leaves_of(tree: Any, path: tuple[Any, ...] = ()) -> dict[tuple[Any, ...], Any]:
    """Return the leaves of nested dictionaries and tuples, by their paths.

    >>> leaves_of({"a": (7, 8)})
    {('a', 0): 7, ('a', 1): 8}
    """
    if not isinstance(tree, dict | tuple):
        return {} if tree is None else {path: tree}
    parts = tree.items() if isinstance(tree, dict) else enumerate(tree)
    return {k: v for key, part in parts for k, v in leaves_of(part, (*path, key)).items()}


def nest(tree: Tree, values: Any, convert: Callable[[Leaf, Any], Any]) -> Any:
    """Distribute the last axis of `values`, whose discrete values come first, over a tree."""
    starts = [0, sum(len(leaf.ranges) for leaf in leaves_of(tree).values())]

    def build(part: Any) -> Any:
        if isinstance(part, dict):
            return {key: build(each) for key, each in part.items()}
        if isinstance(part, tuple):
            return tuple(map(build, part))
        kind = 0 if part.ranges else 1
        starts[kind] += part.size
        own = values[..., starts[kind] - part.size : starts[kind]]
        return convert(part, own.reshape((*values.shape[:-1], *part.shape)))

    return build(tree)

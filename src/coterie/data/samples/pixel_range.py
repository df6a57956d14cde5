"""Chooses the range of values in which images with more than 8 bits become black to white.

Sensors rarely fill their files' 16 bits, and often add an offset.
Shape suffixes: H is the height, and W the width.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from coterie.errors import JobError

Range = tuple[float, float]

FULL_RANGE = 0.0, 65535.0
MIN_GREY_LEVELS = 16
NO_DATA = 1e30  # Maps mark their gaps with the extremes of float32.


def value_range(image: Any) -> Range | None:
    """Return the extremes that two neighbouring pixels reach, which a defective pixel does not.

    >>> value_range(np.array([[3, 3, 65535], [4, 7, 7]], np.uint16))
    (3.0, 7.0)
    """
    values_HW = np.asarray(image)
    if values_HW.dtype.kind == "f":
        values_HW = np.where(np.abs(values_HW) < NO_DATA, values_HW, np.nan)
    # Shifting one flat array is several times as fast as slicing its columns.
    values = values_HW.ravel()
    shifts = [each for each in (1, values_HW.shape[1]) if each < len(values)] or [0]
    low = math.inf
    high = -math.inf
    for shift in shifts:
        pair = values[shift:], values[: len(values) - shift]
        low = min(low, float(np.fmin.reduce(np.maximum(*pair))))  # These ignore NaN.
        high = max(high, float(np.fmax.reduce(np.minimum(*pair))))
    return (min(low, high), max(low, high)) if math.isfinite(low) else None


def whole_range(ranges: Sequence[Range]) -> Range:
    """Return the range that holds the values of all images."""
    low = min(low for low, _ in ranges)
    high = max(high for _, high in ranges)
    return low, high if high > low else low + 1


def _lost_range(ranges: Sequence[Range], used: Range) -> Range | None:
    """Return the range of most images, if `used` would leave them only a few grey levels."""
    lows, highs = zip(*ranges, strict=True)
    low = float(np.quantile(lows, 0.1, method="lower"))
    high = float(np.quantile(highs, 0.9, method="higher"))
    return (low, high) if 0 < 256 * (high - low) < MIN_GREY_LEVELS * (used[1] - used[0]) else None


def require_contrast(ranges: Sequence[Range], used: Range) -> None:
    """Raise JobError if most images would reach the model with only a few grey levels."""
    if ranges and (usual := _lost_range(ranges, used)):
        low, high = (
            np.format_float_positional(each, 6, fractional=False, trim="-") for each in usual
        )
        raise JobError(
            f"The pixels of most images range from {low} to {high}, so the range from {used[0]:g} "
            f"to {used[1]:g} would leave them almost no contrast. Choose the values of black and "
            f"white, as in --set 'task.pixel_range=[{low}, {high}]'."
        )


def require_full_range(ranges: Sequence[Range], place: object, remedy: str) -> None:
    """Raise JobError if images would lose their contrast with a reader that has no range to set."""
    if ranges and _lost_range(ranges, FULL_RANGE):
        raise JobError(
            f"The images of {place} use only a small range of their 16 bits, so the model would "
            f"see almost no contrast. {remedy}"
        )


def to_bytes(image: Any, pixel_range: Sequence[float]) -> Any:
    """Convert an image with more than 8 bits to greyscale. Values outside the range are clipped.

    >>> np.asarray(to_bytes(np.array([[0, 300, 351, 999]]), [300, 555])).tolist()
    [[0, 0, 51, 255]]
    """
    from PIL import Image

    low, high = pixel_range
    values_HW = np.nan_to_num(np.array(image, np.float64), copy=False, nan=low).clip(low, high)
    return Image.fromarray(((values_HW - low) * (255 / (high - low))).round().astype(np.uint8))

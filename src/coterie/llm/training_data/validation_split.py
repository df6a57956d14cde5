"""Identifies the records of fine-tuning data, and chooses those that are held out."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from coterie.data.samples.held_out import Mask, Samples, hash_all, hold_out, remember
from coterie.data.samples.split import MIN_DISTINCT_ROWS, choose_in_order, find_groups

VALIDATION_FRACTION = 0.05
MAX_VALIDATION_RECORDS = 200  # More would slow down each evaluation for little gain in precision.
MIN_SCORED_RECORDS = 32  # Fewer would let the luck of single records choose the best weights.
NOTHING_HELD_OUT_NOTE = "Nothing is held out, so the scores come from training data."


def inputs_of(written: str | Sequence[Mapping[str, Any]]) -> bytes:
    """Hash a text, or a conversation without its responses, whatever the model's template.

    >>> turns = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]
    >>> inputs_of(turns) == inputs_of("Hi")
    True
    """
    if isinstance(written, str):
        written = [{"role": "user", "content": written}]
    contents = [str(each.get("content")).strip() for each in written if each["role"] != "assistant"]
    return hashlib.sha256(json.dumps(contents).encode()).digest()


def identify(inputs: Sequence[bytes], outputs: Iterable[bytes]) -> Samples:
    """Group records by their inputs, so that a corrected response stays on its side.

    If there are only a few inputs, such as "Tell me a joke", each output is its own observation.
    """
    groups_S = hash_all(inputs)
    keys_S = hash_all(b"".join(pair) for pair in zip(inputs, outputs, strict=True))
    return Samples(keys_S, groups_S if len(set(inputs)) >= MIN_DISTINCT_ROWS else keys_S)


def split_records(
    samples: Samples, fraction: float | None, former_keys: Sequence[Hashable] | None = None
) -> Mask:
    """Return whether each record is held out. None is if the fraction is 0 or all are equal.

    With `former_keys`, they are chosen by their positions, as in `split_version` 1.
    """
    count = len(samples.keys_S)
    is_held_S = np.zeros(count, bool)
    if former_keys is not None:
        if fraction != 0 and len(set(former_keys)) > 1:
            is_held_S[[*held_out_records(former_keys, fraction)]] = True
    elif fraction != 0:
        default = min(VALIDATION_FRACTION, MAX_VALIDATION_RECORDS / count)
        return hold_out(samples, fraction or default)
    return remember(samples, is_held_S)


def held_out_records(keys: Sequence[Hashable], fraction: float | None) -> set[int]:
    """Choose records by their positions, and return those. Records with equal keys stay together.

    The order comes from a hash, which unlike a random generator is the same in every version.

    >>> sorted(held_out_records("abab", 0.5))
    [0, 2]
    """
    count = len(keys)
    default = min(VALIDATION_FRACTION * count, MAX_VALIDATION_RECORDS)
    size = max(1, min(round(default if fraction is None else fraction * count), count - 1))
    order = sorted(range(count), key=lambda position: hashlib.sha256(b"%d" % position).digest())
    return set(np.flatnonzero(choose_in_order(find_groups(keys), order, size)).tolist())


def scored_records(count: int) -> list[int]:
    """Return the positions of the training records that are evaluated if none is held out.

    >>> [len(scored_records(count)) for count in (3, 50, 1000)]
    [3, 32, 50]
    """
    if count <= MIN_SCORED_RECORDS:
        return [*range(count)]
    is_few = VALIDATION_FRACTION * count < MIN_SCORED_RECORDS
    return sorted(held_out_records(range(count), MIN_SCORED_RECORDS / count if is_few else None))

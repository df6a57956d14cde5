"""Identifies image files by their content, and chooses those that are held out.

Shape suffixes: S is the number of images.
"""

from __future__ import annotations

import hashlib
import itertools
import os
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np

from coterie.data.samples.held_out import Mask, Samples, hold_out, remember, unseen
from coterie.data.samples.image_folder import NUM_THREADS, LabelledImage
from coterie.data.samples.image_groups import NO_GROUPS, Groups
from coterie.data.samples.split import find_groups, join_groups
from coterie.errors import JobError

PIECE_BYTES = 16_384
NUM_PIECES = 4
FILES_PER_CALL = 256
TOO_FEW = (
    "Each class has only one image, or copies of it, so none can be held out for evaluation. Add "
    "more."
)
Sides = tuple[list[LabelledImage], list[LabelledImage]]  # for training, and held out


def split_images(
    images: Sequence[LabelledImage], fraction: float, groups: Groups | None = None
) -> Sides:
    """Hold out a fraction of each class, and keep groups and identical files on one side.

    Each class keeps a training image, and holds one out if it has a second.
    """
    samples = _samples(images)
    firsts = np.unique(samples.keys_S, return_index=True)[1]
    if len({images[first].label for first in firsts.tolist()}) == len(firsts):
        raise JobError(TOO_FEW)
    if groups:
        samples = samples.grouped(join_groups(find_groups(samples.keys_S.tolist()), groups.names))
    is_held_S = hold_out(samples, fraction, min_per_class=1)
    train = [*itertools.compress(images, ~is_held_S)]
    is_complete = {each.label for each in train} == {each.label for each in images}
    if groups and not (is_complete and is_held_S.any()):
        raise JobError(
            f"The images with the same {groups.shared} form too few groups to hold some out and "
            f"train on every class. Add more groups, name other data with --validation, or pass "
            f"{NO_GROUPS}."
        )
    return train, [*itertools.compress(images, is_held_S)]


def split_by_names(images: Sequence[LabelledImage], fraction: float, is_distinct: bool) -> Sides:
    """Split the images as `split_version` 1 does."""
    train, test = (_distinct_by_names if is_distinct else _by_names)(images, fraction)
    remember(_samples([*train, *test]), np.arange(len(images)) >= len(train), fraction)
    return train, test


def scored_images(train: Sequence[LabelledImage], test: Sequence[LabelledImage]) -> Mask:
    """Return which images of a validation folder are scored, if `train` is trained on."""
    return unseen(_samples(train), _samples(test))


def has_new_images(train: Sequence[LabelledImage], test: Sequence[LabelledImage]) -> bool:
    """Check whether any image of a validation folder is not a copy of a training image."""
    sizes_bytes = {image.path.stat().st_size for image in train}
    if any(image.path.stat().st_size not in sizes_bytes for image in test):
        return True
    return not np.isin(_samples(test).keys_S, _samples(train).keys_S).all()


def _samples(images: Sequence[LabelledImage]) -> Samples:
    paths = [image.path for image in images]
    parts = (paths[n : n + FILES_PER_CALL] for n in range(0, len(paths), FILES_PER_CALL))
    with ThreadPoolExecutor(NUM_THREADS) as threads:
        digests = threads.map(lambda part: [*map(_sampled_digest, part)], parts)
        classes_S = np.unique([image.label for image in images], return_inverse=True)[1]
        return Samples.of(itertools.chain.from_iterable(digests), classes_S)


def _sampled_digest(path: Path) -> bytes:
    """Hash a small file, or the size and some pieces of a large one, which keeps a start fast.

    Different files that agree in all of these only stay on the same side.
    """
    try:
        with path.open("rb", buffering=0) as file:
            size_bytes = os.fstat(file.fileno()).st_size
            if size_bytes <= NUM_PIECES * PIECE_BYTES:
                return _digest(file.read())
            pieces = [b"%d" % size_bytes]
            for number in range(NUM_PIECES):
                file.seek(number * (size_bytes - PIECE_BYTES) // (NUM_PIECES - 1))
                pieces.append(file.read(PIECE_BYTES))
            return _digest(b"".join(pieces))
    except OSError as error:
        raise JobError(f"{path} cannot be read: {error.strerror}. Check it.") from None


def _by_names(images: Sequence[LabelledImage], fraction: float) -> Sides:
    """Split each class into training and held-out images, by the hashes of their names.

    Each class keeps a training image, and holds one out if it has a second.
    """
    held: set[LabelledImage] = set()
    by_label = sorted(images, key=lambda image: image.label)
    for _, group in itertools.groupby(by_label, lambda image: image.label):
        shuffled = sorted(group, key=lambda image: _digest(image.name.encode(errors="replace")))
        held.update(shuffled[: min(max(1, round(fraction * len(shuffled))), len(shuffled) - 1)])
    if not held:
        raise JobError(TOO_FEW)
    return [i for i in images if i not in held], [i for i in images if i in held]


def _distinct_by_names(images: Sequence[LabelledImage], fraction: float) -> Sides:
    """Split like `_by_names`, but keep identical files on one side."""
    try:
        sizes_bytes = [image.path.stat().st_size for image in images]
        counts = Counter(sizes_bytes)
        contents = [
            _digest(image.path.read_bytes()) if counts[size] > 1 else size
            for image, size in zip(images, sizes_bytes, strict=True)
        ]
    except OSError as error:
        raise JobError(f"{error.filename} cannot be read: {error.strerror}. Check it.") from None
    originals = {i: images[n] for i, n in zip(images, find_groups(contents), strict=True)}
    held = set(_by_names([*dict.fromkeys(originals.values())], fraction)[1])
    return [i for i in images if originals[i] not in held], [
        i for i in images if originals[i] in held
    ]


def _digest(content: bytes) -> bytes:
    return hashlib.sha256(content).digest()

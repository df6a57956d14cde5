"""Labels images by their folders, and checks that they can be decoded."""

from __future__ import annotations

import hashlib
import io
import unicodedata
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from coterie.config.images_spec import CLASS, NAME
from coterie.config.installed import require_package
from coterie.data.samples.datasets import class_number
from coterie.data.samples.folder_layout import CLASS_FOLDERS, read_path
from coterie.data.samples.images import (
    DEEP_MODES,
    decode_image,
    list_images,
    on_white,
    read_image_file,
)
from coterie.data.samples.pixel_range import MIN_GREY_LEVELS, Range, value_range
from coterie.errors import JobError
from coterie.runs.log.event_text import join_some

GREY_MODES = ("1", "L", "LA", *DEEP_MODES)
NUM_SAMPLED_IMAGES = 8
NUM_THREADS = 4  # Pillow decodes without holding the GIL.


@dataclass(frozen=True)
class LabelledImage:
    """An image file, with its path below the folder of all classes."""

    path: Path
    name: str
    label: str = ""
    folders: tuple[str, ...] = ()  # those of its path that do not name its class
    cells: Mapping[str, str] | None = field(default=None, compare=False)  # its row of a table

    @property
    def identity(self) -> str:
        """Its name, with its class unless the name begins with that."""
        return self.name if self.name.startswith(f"{self.label}/") else f"{self.label}/{self.name}"


@dataclass(frozen=True)
class ImageFacts:
    """What reading an image file has revealed."""

    height: int
    width: int
    is_grey: bool
    has_frames: bool
    digest: bytes
    values: Range | None = None  # of a greyscale image with more than 8 bits
    has_lost_bits: bool = False  # whether its colours lie in the lower 8 bits, which Pillow drops


def image_name(path: Path, folder: Path) -> str:
    """Return a path below a folder as on every machine. macOS stores accents in another form."""
    return unicodedata.normalize("NFC", "/".join(path.parts[len(folder.parts) :]))


def list_labelled(folder: Path, layout: str = CLASS) -> tuple[list[LabelledImage], list[str]]:
    """Return the images in a folder's subfolders, and warnings about whatever is skipped."""
    paths, notes = list_images(folder)
    images, skipped = label_by_folders(paths, folder, layout)
    return images, [*notes, *skipped]


def label_by_folders(
    paths: Sequence[Path], folder: Path, layout: str
) -> tuple[list[LabelledImage], list[str]]:
    """Label some images below a folder, and return warnings about those that are skipped."""
    images = []
    loose = []
    for path in paths:
        name = image_name(path, folder)
        if found := read_path(name, layout):
            images.append(LabelledImage(path, name, *found))
        elif layout == NAME or name.count("/") <= layout.count("/"):
            loose.append(name)
    if not images:
        remedy = CLASS_FOLDERS if layout == CLASS else f"Correct the layout {layout}."
        raise JobError(f"The images in {folder} have no classes. {remedy}")
    reason = "their names have no class" if layout == NAME else "they are in no subfolder"
    notes = [f"Skipped because {reason}: {join_some(loose, ', ')}."] if loose else []
    return sorted(images, key=lambda each: each.name), notes


def class_numbers(
    images: Sequence[LabelledImage], classes: Sequence[str], folder: Path
) -> list[int]:
    """Return the index of each image's class, or raise `JobError` for an unknown subfolder."""
    labels = dict.fromkeys(image.label for image in images)
    numbers = {name: class_number(name, classes, f"the subfolders of {folder}") for name in labels}
    return [numbers[image.label] for image in images]


def check_images(images: Sequence[LabelledImage]) -> list[ImageFacts]:
    """Decode all images, and raise a `JobError` that lists those that cannot be used."""
    require_package("PIL", "a folder of images")
    with ThreadPoolExecutor(NUM_THREADS) as threads:
        found = list(threads.map(_examine, (image.path for image in images)))
    failed = {str(i.path): f for i, f in zip(images, found, strict=True) if isinstance(f, str)}
    if failed:
        (first, problem), *others = failed.items()
        more = f" These files cannot be used either: {join_some([*failed][1:], ', ')}."
        raise JobError(f"{first}: {problem}{more if others else ''}")
    return [facts for facts in found if isinstance(facts, ImageFacts)]


def _examine(path: Path) -> ImageFacts | str:
    """Return the facts of an image, or the reason why it cannot be used."""
    try:
        content = read_image_file(path)
        facts: ImageFacts = decode_image(content, True, partial(_facts, content))
    except JobError as error:
        return str(error)
    return facts


def _facts(content: bytes, image: Any) -> ImageFacts:
    from PIL import Image

    is_deep = image.mode in DEEP_MODES
    if not is_deep:
        on_white(image.crop((0, 0, 1, 1)))  # Some modes cannot be converted.
    with Image.open(io.BytesIO(content)) as stored:  # The preview is smaller, but upright.
        scale = max(stored.size) / max(image.size)
        is_cut = image.mode in ("RGB", "RGBA") and ";16" in str(stored.tile)
        # The further frames of a camera's JPEG file are only previews.
        has_frames = getattr(stored, "is_animated", False) and stored.format != "MPO"
    return ImageFacts(
        round(scale * image.height),
        round(scale * image.width),
        image.mode in GREY_MODES,
        has_frames,
        _digest(content),
        value_range(image) if is_deep else None,
        is_cut and max(high for _, high in image.getextrema()[:3]) < MIN_GREY_LEVELS,
    )


def sample_ranges(images: Sequence[LabelledImage]) -> list[Range]:
    """Return the values of the images with more than 8 bits among a few. Others are not decoded."""
    require_package("PIL", "a folder of images")
    from PIL import Image

    found = []
    for image in images[:: -(-len(images) // NUM_SAMPLED_IMAGES)]:
        # Training reports a file that cannot be read.
        with (
            suppress(OSError, ValueError, Image.DecompressionBombError),
            Image.open(image.path) as stored,
        ):
            found.append(value_range(stored) if stored.mode in DEEP_MODES else None)
    return [*filter(None, found)]


def _digest(content: bytes) -> bytes:
    return hashlib.sha256(content).digest()

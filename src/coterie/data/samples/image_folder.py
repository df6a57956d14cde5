"""Finds and checks labelled images that lie in one subfolder for each class."""

from __future__ import annotations

import hashlib
import io
import unicodedata
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from coterie.config.installed import require_package
from coterie.data.samples.datasets import class_number
from coterie.data.samples.images import decode_image, list_images, list_subfolders, on_white
from coterie.errors import JobError
from coterie.runs.log.event_text import join_some

LAYOUT = "Put the images of each class in a subfolder with the name of that class."
TRAIN_NAMES = ("train", "training")
VALIDATION_NAMES = ("val", "valid", "validation", "dev")
TEST_NAMES = ("test", "testing")
GREY_MODES = ("1", "L", "LA", "I;16", "I;16L", "I;16B", "I;16N")
NUM_THREADS = 4  # Pillow decodes without holding the GIL.


@dataclass(frozen=True)
class LabelledImage:
    """An image file, with its path below the folder of all classes."""

    path: Path
    name: str  # the same on every machine, since macOS stores accents in another form

    @property
    def label(self) -> str:
        """The name of its class."""
        return self.name.partition("/")[0]


@dataclass(frozen=True)
class ImageFacts:
    """What reading an image file has revealed."""

    height: int
    width: int
    is_grey: bool
    has_frames: bool
    digest: bytes


def find_splits(folder: Path) -> tuple[Path, Path | None, list[str]]:
    """Return the folders of training and validation images, and notes on what is left out.

    A folder holds either the classes themselves, or splits such as `train` and `val` that do.
    """
    inner = {path.name.casefold(): path for path in list_subfolders(folder)}
    train = next((inner[name] for name in TRAIN_NAMES if name in inner), None)
    # A class of vehicles may be called "train", but it has no subfolders.
    if train is None or len(list_subfolders(train)) < 2:
        if train is not None and inner.keys() <= {*TRAIN_NAMES, *VALIDATION_NAMES, *TEST_NAMES}:
            raise JobError(f"{train} has no subfolders for two or more classes. {LAYOUT}")
        return folder, None, _note_same_subfolders([*inner.values()])
    validation = next((inner[name] for name in VALIDATION_NAMES if name in inner), None)
    unused = [str(path) for path in inner.values() if path not in (train, validation)]
    note = f"Not used in training: {join_some(unused, ', ')}."
    return train, validation, [note] if unused else []


def _note_same_subfolders(folders: Sequence[Path]) -> list[str]:
    """Warn about splits with unknown names, which would be taken for classes."""
    names = [{each.name for each in list_subfolders(folder)} for folder in folders]
    if len(folders) < 2 or len(shared := set.intersection(*names)) < 2:
        return []
    return [
        f"The classes {join_some([each.name for each in folders], ', ')} all have the subfolders "
        f"{join_some(sorted(shared), ', ')}. If those are the real classes, name the folder that "
        "holds the training images."
    ]


def list_labelled(folder: Path) -> tuple[list[LabelledImage], list[str]]:
    """Return the images in a folder's subfolders, and warnings about whatever is skipped."""
    paths, notes = list_images(folder)
    images = [
        LabelledImage(path, unicodedata.normalize("NFC", path.relative_to(folder).as_posix()))
        for path in paths
    ]
    labelled = sorted((each for each in images if "/" in each.name), key=lambda each: each.name)
    if not labelled:
        raise JobError(f"The images in {folder} have no classes. {LAYOUT}")
    if loose := [each.name for each in images if "/" not in each.name]:
        notes.append(f"Skipped because they are in no subfolder: {join_some(loose, ', ')}.")
    filled = {each.path.relative_to(folder).parts[0] for each in labelled}
    if empty := [each.name for each in list_subfolders(folder) if each.name not in filled]:
        notes.append(f"Skipped because they hold no images: {join_some(empty, ', ')}.")
    return labelled, notes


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
    from PIL import Image

    try:
        content = path.read_bytes()
        image = decode_image(content, is_preview=True)
        on_white(image)
    except OSError as error:
        return f"The file cannot be read: {error.strerror}. Check it."
    except JobError as error:
        return str(error)
    with Image.open(io.BytesIO(content)) as stored:  # The preview is smaller, but upright.
        scale = max(stored.size) / max(image.size)
        # The further frames of a camera's JPEG file are only previews.
        has_frames = getattr(stored, "is_animated", False) and stored.format != "MPO"
    height, width = round(scale * image.height), round(scale * image.width)
    return ImageFacts(height, width, image.mode in GREY_MODES, has_frames, _digest(content))


def note_doubtful(
    images: Sequence[LabelledImage], facts: Sequence[ImageFacts], is_distinct: bool = False
) -> list[str]:
    """Return warnings about files with several images, and about copies."""
    stacks = [image.name for image, each in zip(images, facts, strict=True) if each.has_frames]
    note = f"Only the first of several images is read from {join_some(stacks, ', ')}."
    advice = (
        "Copies stay on one side of the split."
        if is_distinct
        else "Remove copies, because they distort the accuracy on held-out images."
    )
    return [*([note] if stacks else []), *(f"{n}. {advice}" for n in _note_copies(images, facts))]


def _note_copies(images: Sequence[LabelledImage], facts: Sequence[ImageFacts]) -> list[str]:
    """Describe the identical files, if there are any."""
    first: dict[bytes, Path] = {}
    pairs = [
        (original, image.path)
        for image, each in zip(images, facts, strict=True)
        if (original := first.setdefault(each.digest, image.path)) != image.path
    ]
    if not pairs:
        return []
    return [
        f"{pairs[0][1]} is a copy of {pairs[0][0]}"
        + (f", and there are {len(pairs):,} copies in all" if len(pairs) > 1 else "")
    ]


def _digest(content: bytes) -> bytes:
    return hashlib.sha256(content).digest()

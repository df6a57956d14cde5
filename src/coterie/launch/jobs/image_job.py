"""Chooses the job for a folder of images: its splits, input size, model and schedule."""

from __future__ import annotations

import itertools
import math
import os
import statistics
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from coterie.config.images_spec import CLASS, ImagesSpec, check_layout
from coterie.config.overrides import with_overrides
from coterie.config.task_section import SPLIT_VERSION
from coterie.data.metrics import are_unequal
from coterie.data.pretrained.task_model import image_model_name, locate_version
from coterie.data.samples.coco import annotation_files, split_name
from coterie.data.samples.folder_layout import CLASS_FOLDERS, Folder, Splits, find_splits
from coterie.data.samples.image_folder import (
    ImageFacts,
    LabelledImage,
    check_images,
    class_numbers,
    image_name,
    label_by_folders,
)
from coterie.data.samples.image_groups import find_image_groups
from coterie.data.samples.image_labels import (
    check_classes,
    find_label_table,
    list_from_table,
    refuse_other_labels,
)
from coterie.data.samples.image_sets import list_known
from coterie.data.samples.image_split import has_new_images, scored_images, split_images
from coterie.data.samples.images import list_images, note_stacks, refuse_unread_images
from coterie.data.samples.pixel_range import require_contrast, whole_range
from coterie.data.samples.sample_files import warn
from coterie.errors import JobError
from coterie.machine.dependencies.torch_internals import BatchNorm
from coterie.runs.log.event_text import join_some
from coterie.tasks.image_models import pretrained_classifier, pretrained_input

HOLDOUT = 0.2
MAX_HELD_OUT = 5000
MAX_SIDE_PIXELS = 64  # for the small network, which should train in minutes on a CPU
FINE_TUNING_ADAMW = "coterie.tasks.optimizers:fine_tuning_adamw"
READING_KEYS = (
    *("layout", "test_layout", "label_column", "label_file"),
    *("encoding", "group_by", "pixel_range"),
)
FINAL_RATE = 0.05  # the learning rate of the last epoch, relative to the first


def image_job(
    folder: Path,
    model: str,
    root: Path,
    validation: Path | None = None,
    holdout: float | None = None,
    given: Mapping[str, Any] | None = None,
) -> tuple[dict[str, Any], list[str]]:
    """Return the keys of a job in the folder `root`, and lines that describe it.

    `model` is "" for a small network, the name of a pretrained model, or `module:function`.
    `given` holds the result of `reading_keys`.

    Raises:
        JobError: If the classes are unclear, an image is damaged, or the model is unknown.
    """
    for file in annotation_files(folder):
        problem = "It has boxes in COCO's format, but this command classifies whole images."
        if (folder / split_name(file)).is_dir() and split_name(file) != file.stem:
            raise JobError(f"{file}: {problem} Use `coterie finetune` with a detector.")
        warn(file, [problem])
    for each in filter(None, (folder, validation)):
        refuse_unread_images(each)
    splits, train, keys = _read_training(folder, dict(given or {}))
    if len(classes := sorted({image.label for image in train})) < 2:
        raise JobError(f"{splits.train} has only one class, {classes[0]}. {CLASS_FOLDERS}")
    task: dict[str, Any] = {"kind": "images", "train": relative_path(splits.train, root), **keys}
    test_folder = None if holdout else validation or splits.test
    if test_folder and not validation and splits.test_layout != splits.layout:
        task.setdefault("test_layout", splits.test_layout)
    test = _read_validation(test_folder, task, classes) if test_folder else []
    if test_folder and not validation and not has_new_images(train, test):
        warn(test_folder, ["Not used, because all of its images are also training images."])
        test_folder = None
    if test_folder is None:
        task["holdout"] = holdout or min(HOLDOUT, float(f"{MAX_HELD_OUT / len(train):.1g}"))
        task["split"] = "distinct"
        groups = find_image_groups(train, task.get("group_by"))
        train, test = split_images(train, task["holdout"], groups)
    else:
        task["test"] = relative_path(test_folder, root)
    # The model comes first, because a wrong name should not wait for all images to be read.
    model_keys, optimizer = _choose_model(model, classes, root)
    facts = check_images([*train, *test])
    pairs = zip([*train, *test], facts, strict=True)
    warn(folder, note_stacks([image.name for image, each in pairs if each.has_frames]))
    if test_folder is not None:
        test = [*itertools.compress(test, scored_images(train, test))]
    task["split_version"] = SPLIT_VERSION
    task |= {"classes": classes, **_fit(facts), **model_keys, "jitter": 0.1, "flip": False}
    lines = _describe(classes, train, test)
    if "pixel_range" not in task and (values := _pixel_range(facts, folder)):
        task["pixel_range"] = values
        lines.append(f"Pixel values from {values[0]:g} to {values[1]:g} become black to white.")
    schedule = _schedule(len(train), "pretrained" in task)
    if are_unequal([image.label for image in train]):
        schedule["best"] = "balanced_accuracy"
    return {"task": task, "optimizer": optimizer, **schedule}, lines


def reading_keys(
    overrides: Sequence[str], label: str = "", group: str = "", encoding: str = ""
) -> dict[str, Any]:
    """Return the keys of the task with which the user has said how to read a folder."""
    own = [
        e for e in overrides if e.partition("=")[0].strip() in (f"task.{k}" for k in READING_KEYS)
    ]
    named = {"label_column": label, "group_by": group, "encoding": encoding}
    keys = with_overrides({"task": named}, own)["task"]
    return {k: v if k == "pixel_range" else str(v) for k, v in keys.items() if v not in ("", None)}


def _read_training(
    folder: Path, keys: dict[str, Any]
) -> tuple[Splits, list[LabelledImage], dict[str, Any]]:
    """Return a folder's splits, its training images, and the keys that say how it is read."""
    if column := keys.get("label_column"):
        named = keys.get("label_file")
        encoding = keys.get("encoding")
        file = folder / named if named else find_label_table(folder, column, encoding)
        images, notes = list_from_table(folder, file, column, encoding)
        warn(folder, notes)
        check_classes(images, column)
        return Splits(folder), images, keys | {"label_file": image_name(file, folder)}
    paths, notes = list_images(folder)
    tree = Folder.of(folder, [path.parts[len(folder.parts) :] for path in paths])
    if layout := keys.get("layout"):
        check_layout(layout)
        splits = find_splits(tree, layout)
    else:
        try:
            splits = find_splits(tree)
        except JobError:
            refuse_other_labels(folder, paths, {})
            raise
    inside = [path for path in paths if path.is_relative_to(splits.train)]
    images, skipped = label_by_folders(inside, splits.train, splits.layout)
    if not layout:
        refuse_other_labels(folder, paths, {image.path: image.label for image in images})
    warn(folder, [*notes, *skipped, *_note_unused(tree, splits)])
    return splits, images, keys | ({} if splits.layout == CLASS else {"layout": splits.layout})


def _note_unused(tree: Folder, splits: Splits) -> list[str]:
    used = [*filter(None, (splits.train, splits.test))]

    def unused(folder: Folder) -> list[str]:
        if folder.path in used:
            return []
        if not any(each.is_relative_to(folder.path) for each in used):
            return [str(folder.path)]
        return [name for child in folder.children.values() for name in unused(child)]

    return [f"Not used in training: {join_some(names, ', ')}."] if (names := unused(tree)) else []


def _read_validation(
    folder: Path, task: Mapping[str, Any], classes: list[str]
) -> list[LabelledImage]:
    keys = {key: task[key] for key in READING_KEYS if key in task}
    images, notes = list_known(folder, classes, ImagesSpec.model_construct(**keys))
    warn(folder, notes)
    class_numbers(images, classes, folder)
    return images


def _describe(
    classes: Sequence[str], train: Sequence[LabelledImage], test: Sequence[LabelledImage]
) -> list[str]:
    [(label, num_largest)] = Counter(image.label for image in test).most_common(1)
    return [
        f"Found {len(classes):,} classes ({join_some(classes, ', ')}), with {len(train):,} images "
        f"for training and {len(test):,} for evaluation.",
        f"Always predicting {label} would have an accuracy of {num_largest / len(test):.3f}.",
    ]


def _pixel_range(facts: Sequence[ImageFacts], folder: Path) -> list[float]:
    """Return the values of the images with more than 8 bits, or refuse those that lose them."""
    if 2 * sum(each.has_lost_bits for each in facts) > len(facts):
        raise JobError(
            f"The colour images in {folder} use only a small range of their 16 bits, of which only "
            "the upper 8 can be read. Save them with 8 bits, or in greyscale."
        )
    if not (ranges := [each.values for each in facts if each.values]):
        return []
    require_contrast(ranges, whole := whole_range(ranges))
    return [*whole]


def relative_path(path: Path, root: Path) -> str:
    """Return a path as a job in `root` names it. An absolute path outside it stays absolute."""
    place = path.resolve() if path.name in ("", "..") else path.parent.resolve() / path.name
    relative = Path(os.path.relpath(place, root.resolve()))
    return (path if path.is_absolute() and ".." in relative.parts else relative).as_posix()


def _choose_model(
    model: str, classes: Sequence[str], root: Path
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the keys of the task that describe a model, and its optimizer."""
    if not model or (":" in model and "/" not in model and not Path(model).is_dir()):
        adamw = {"call": "torch.optim:AdamW", "with": {"lr": 1e-3, "fused": True}}
        return ({"model": model} if model else {}), adamw
    source = locate_version(image_model_name(model, Path()), Path())
    with torch.device("meta"):
        layers = pretrained_classifier(source, classes, is_pretrained=False).modules()
    # Batch normalisation tolerates steps that would destroy the features of a transformer.
    is_tolerant = any(isinstance(layer, BatchNorm) for layer in layers)
    rates = {"lr": 5e-4, "head_lr": 5e-3} if is_tolerant else {"lr": 2e-5, "head_lr": 1e-3}
    name = relative_path(Path(model), root) if Path(model).is_dir() else source
    adamw = {"call": FINE_TUNING_ADAMW, "with": rates}
    return {"pretrained": name, **pretrained_input(source)}, adamw


def _fit(facts: Sequence[ImageFacts]) -> dict[str, Any]:
    """Return the usual size of the images, reduced if it is large, and their normalisation.

    >>> _fit([ImageFacts(3000, 4000, False, False, b"")])
    {'size': [48, 64], 'channels': 3, 'mean': [0.5], 'std': [0.5]}
    """
    size = [statistics.median_low(getattr(f, side) for f in facts) for side in ("height", "width")]
    scale = min(1.0, MAX_SIDE_PIXELS / max(size))
    channels = 1 if all(each.is_grey for each in facts) else 3
    return {
        "size": [max(1, round(scale * side)) for side in size],
        "channels": channels,
        "mean": [0.5],
        "std": [0.5],
    }


def _schedule(num_train: int, is_pretrained: bool) -> dict[str, Any]:
    """Return the scheduler, batch size and epochs. Smaller datasets get more epochs.

    An exponential decay stays valid if the user trains for more epochs, unlike a cosine.
    """
    batch = min(num_train, 16 if num_train < 500 else 32 if num_train < 10_000 else 64)
    num_steps, fewest, most = (150, 3, 10) if is_pretrained else (2000, 8, 50)
    epochs = min(max(math.ceil(num_steps * batch / num_train), fewest), most)
    gamma = round(FINAL_RATE ** (1 / epochs), 2)
    return {
        "scheduler": {"call": "torch.optim.lr_scheduler:ExponentialLR", "with": {"gamma": gamma}},
        "batch": batch,
        "until": {"epochs": epochs},
    }

"""Chooses the job for a folder of images: its splits, input size, model and schedule."""

from __future__ import annotations

import itertools
import math
import os
import statistics
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from coterie.config.task_section import SPLIT_VERSION
from coterie.data.pretrained.task_model import image_model_name, locate_version
from coterie.data.samples.coco import annotation_files, split_name
from coterie.data.samples.image_folder import (
    LAYOUT,
    ImageFacts,
    LabelledImage,
    check_images,
    class_numbers,
    find_splits,
    list_labelled,
    note_doubtful,
)
from coterie.data.samples.image_split import scored_images, split_images
from coterie.data.samples.sample_files import warn
from coterie.errors import JobError
from coterie.machine.dependencies.torch_internals import BatchNorm
from coterie.tasks.image_models import pretrained_classifier, pretrained_input

HOLDOUT = 0.2
MAX_HELD_OUT = 5000
MAX_SIDE_PIXELS = 64  # for the small network, which should train in minutes on a CPU
FINE_TUNING_ADAMW = "coterie.tasks.optimizers:fine_tuning_adamw"
FINAL_RATE = 0.05  # the learning rate of the last epoch, relative to the first


def image_job(
    folder: Path,
    model: str,
    root: Path,
    validation: Path | None = None,
    holdout: float | None = None,
) -> tuple[dict[str, Any], list[str]]:
    """Return the keys of a job in the folder `root`, and lines that describe it.

    `model` is "" for a small network, the name of a pretrained model, or `module:function`.

    Raises:
        JobError: If the folder has no classes, an image is damaged, or the model is unknown.
    """
    for file in annotation_files(folder):
        problem = "It has boxes in COCO's format, but this command classifies whole images."
        if (folder / split_name(file)).is_dir() and split_name(file) != file.stem:
            raise JobError(f"{file}: {problem} Use `coterie finetune` with a detector.")
        warn(file, [problem])
    train_folder, test_folder, notes = find_splits(folder)
    test_folder = None if holdout else validation or test_folder
    warn(folder, notes)
    train = _list_and_warn(train_folder)
    classes = _classes_of(train, train_folder)
    task: dict[str, Any] = {"kind": "images", "train": relative_path(train_folder, root)}
    if test_folder is None:
        task["holdout"] = holdout or min(HOLDOUT, float(f"{MAX_HELD_OUT / len(train):.1g}"))
        task["split"] = "distinct"
        train, test = split_images(train, task["holdout"])
    else:
        task["test"], test = relative_path(test_folder, root), _list_and_warn(test_folder)
        class_numbers(test, classes, test_folder)
    # The model comes first, because a wrong name should not wait for all images to be read.
    model_keys, optimizer = _choose_model(model, classes, root)
    facts = check_images([*train, *test])
    warn(folder, note_doubtful([*train, *test], facts, is_distinct=test_folder is None))
    if test_folder is not None:
        test = [*itertools.compress(test, scored_images(train, test))]
    task["split_version"] = SPLIT_VERSION
    task |= {"classes": classes, **_fit(facts), **model_keys, "jitter": 0.1, "flip": False}
    [(label, num_largest)] = Counter(image.label for image in test).most_common(1)
    lines = [
        f"Found {len(classes):,} classes, with {len(train):,} images for training and "
        f"{len(test):,} for evaluation.",
        f"Always predicting {label} would have an accuracy of {num_largest / len(test):.3f}.",
    ]
    schedule = _schedule(len(train), "pretrained" in task)
    return {"task": task, "optimizer": optimizer, **schedule}, lines


def _list_and_warn(folder: Path) -> list[LabelledImage]:
    images, notes = list_labelled(folder)
    warn(folder, notes)
    return images


def _classes_of(images: Sequence[LabelledImage], folder: Path) -> list[str]:
    classes = sorted({image.label for image in images})
    if len(classes) < 2:
        is_nested = all(image.name.count("/") > 1 for image in images)
        remedy = f"If its subfolders are the classes, name {folder / classes[0]}."
        raise JobError(
            f"{folder} has only one class, {classes[0]}. {remedy if is_nested else LAYOUT}"
        )
    return classes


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

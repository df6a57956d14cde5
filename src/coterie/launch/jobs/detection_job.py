"""Chooses the task that fine-tunes a detector: its files, its classes and its held-out images."""

from __future__ import annotations

import math
import os
import re
from pathlib import Path
from typing import Any

from coterie.data.files.sources import reading
from coterie.data.samples.coco import Coco, annotation_files, read_coco
from coterie.data.samples.image_folder import LabelledImage, check_images
from coterie.data.samples.pixel_range import require_full_range
from coterie.data.samples.sample_files import warn
from coterie.errors import JobError
from coterie.launch.jobs.image_job import relative_path
from coterie.runs.log.event_text import join_some

BOX_FORMAT = "Write each `bbox` as [left, top, width, height] in pixels."


def detection_keys(path: Path, validation: object, config: Any) -> tuple[dict[str, Any], list[str]]:
    """Check the images and boxes, and return the keys of the task with lines that describe it."""
    files = [_choose_file(path, "train|training")]
    if isinstance(validation, str):
        files.append(_choose_file(Path(validation), "val|valid|validation"))
    elif validation is None:
        files += [each for each in _named(path, "val|valid|validation") if each != files[0]][:1]
    sets = [*map(read_coco, files)]
    contents = [*map(_check, files, sets)]
    if files[1:] and contents[1] <= contents[0]:  # Otherwise, the task scores only the new images.
        raise JobError(
            f"All images of {files[1]} are also trained on, so they cannot score the model. Name "
            "other images with --validation, or hold some out with --validation 0.1."
        )
    task: dict[str, Any] = {"kind": "detection"}
    keys = ("train", "annotations"), ("test", "test_annotations")
    for (key, file_key), file, coco in zip(keys, files, sets, strict=False):
        folder = Path(os.path.commonpath([*map(os.path.abspath, [file, *coco.paths])]))
        if (name := relative_path(folder, Path())) != task.get("train"):
            task[key] = name
        task[file_key] = Path(os.path.relpath(file, folder)).as_posix()
    classes = [*dict.fromkeys(name for coco in sets for name in coco.used_classes)]
    lines = [
        f"{use} on {file}." for use, file in zip(("Training", "Evaluating"), files, strict=False)
    ]
    if {*classes} <= {*config.id2label.values()}:
        return task, [*lines, "The model knows all of these categories, so it keeps its classes."]
    return task | {"classes": classes}, [*lines, f"The classes are {join_some(classes, ', ')}."]


def _named(path: Path, words: str) -> list[Path]:
    """Return the annotations of a split. COCO's own folder also has boxes beside key points."""
    word = re.compile(rf"(?<![a-z])({words})(?![a-z])", re.IGNORECASE)
    files = [each for each in annotation_files(path) if word.search(str(each.relative_to(path)))]
    return [each for each in files if each.name.startswith("instances_")] or files


def _choose_file(path: Path, words: str) -> Path:
    if not (files := _named(path, words) or annotation_files(path)):
        raise JobError(
            f"{path} has no boxes in COCO's format, which a detector needs. Export or convert the "
            "annotations to COCO JSON."
        )
    if files[1:]:
        names = join_some([*map(str, files)], ", ")
        raise JobError(f"{path} has several files of annotations. Name one of {names}.")
    return files[0]


def _check(file: Path, coco: Coco) -> set[bytes]:
    """Compare the boxes with their images, and return the digests of the images."""
    facts = check_images([LabelledImage(p, p.name) for p in coco.paths])
    require_full_range([e.values for e in facts if e.values], file, "Save them with 8 bits.")
    doubtful, num_boxes = [], sum(map(len, coco.annotations))
    with reading(file):
        if all(max(box["bbox"]) <= 1 for boxes in coco.annotations for box in boxes):
            raise JobError(f"No box is larger than one pixel. {BOX_FORMAT}")
        for path, stated, boxes, each in zip(
            coco.paths, coco.sizes, coco.annotations, facts, strict=True
        ):
            sides = zip(stated, (each.width, each.height), strict=True)
            if not all(
                math.isclose(a or b, b, abs_tol=8) for a, b in sides
            ):  # Previews are rounded.
                raise JobError(
                    f"The boxes of {path.name} are for {stated[0]} × {stated[1]} pixels, but the "
                    f"upright image has {each.width} × {each.height}. Export the data again."
                )
            for left, top, width, height in (box["bbox"] for box in boxes):
                if (
                    not width * height
                    or max(left + width - each.width, top + height - each.height) > 8
                ):
                    doubtful.append(path.name)
    if doubtful:
        count = f"{len(doubtful):,} of {num_boxes:,} boxes, as in {doubtful[0]},"
        warn(
            file,
            [f"{count} are empty or leave their image, so they are skipped or cut. {BOX_FORMAT}"],
        )
    return {each.digest for each in facts}

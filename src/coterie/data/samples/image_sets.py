"""Lists the labelled images of a job, and those of other folders that have the same classes."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from coterie.config.images_spec import CLASS, ImagesSpec
from coterie.data.samples.folder_layout import Folder
from coterie.data.samples.image_folder import (
    LabelledImage,
    class_numbers,
    label_by_folders,
    list_labelled,
)
from coterie.data.samples.image_labels import find_label_table, label_tables, list_from_table
from coterie.data.samples.images import list_images
from coterie.errors import JobError

Listing = tuple[list[LabelledImage], list[str]]  # with warnings about whatever is skipped


def list_training(spec: ImagesSpec, folder: Path) -> Listing:
    """List the images in the folder of a job's key `train`."""
    if spec.label_column is None:
        return list_labelled(folder, spec.layout or CLASS)
    named = folder / spec.label_file if spec.label_file else None
    file = named or find_label_table(folder, spec.label_column, spec.encoding)
    return list_from_table(folder, file, spec.label_column, spec.encoding)


def list_known(
    folder: Path, classes: Sequence[str], spec: ImagesSpec | None, column: str = ""
) -> Listing:
    """List the images to evaluate on, in the form of the job's data or in class subfolders."""
    if not column and spec and spec.label_column and label_tables(folder):
        column = spec.label_column
    if column:
        encoding = spec.encoding if spec else None
        return list_from_table(folder, find_label_table(folder, column, encoding), column, encoding)
    paths, notes = list_images(folder)
    inner = Folder.of(folder, [each.relative_to(folder).parts for each in paths]).unwrapped.path
    layouts = [each for each in (spec.test_layout, spec.layout) if each] if spec else []
    for top in dict.fromkeys((folder, inner)):
        below = [each for each in paths if each.is_relative_to(top)]
        for layout in (*layouts, CLASS):
            with suppress(JobError):  # The error for plain subfolders is the most useful one.
                images, skipped = label_by_folders(below, top, layout)
                class_numbers(images, classes, top)
                return images, [*notes, *skipped]
    return label_by_folders(paths, folder, CLASS)[0], notes


def describe_files(folder: Path, spec: object, is_test: bool) -> list[tuple[object, ...]]:
    """Return what identifies the labelled images of a job's folder, without decoding them."""
    if not isinstance(spec, ImagesSpec):
        images = list_labelled(folder)[0]
    elif is_test and spec.test:
        images = list_known(folder, spec.classes, spec)[0]
    else:
        images = list_training(spec, folder)[0]
    return [(each.identity, each.path.stat().st_size) for each in images]

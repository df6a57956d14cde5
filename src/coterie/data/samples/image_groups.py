"""Finds groups of related images, such as the frames of a video or the scans of a patient.

A model recognises such images, so a score is honest only if each group stays on one side of the
split. Keeping unrelated images together costs nothing as long as there are many groups.
"""

from __future__ import annotations

import re
import statistics
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from coterie.data.samples.image_folder import LabelledImage
from coterie.data.tables.csv_table import find_columns
from coterie.errors import JobError
from coterie.runs.log.event_text import join_some

MIN_FOLDERS_PER_CLASS = 4
MIN_PREFIXES_PER_CLASS = 8
MIN_VALUES_PER_CLASS = 4
MAX_IMAGES_PER_VALUE = 50  # on average. A column with larger groups describes kinds of images.
MIN_REPEATED = 0.1  # the share of images that repeat a group's prefix or value
NO_GROUPS = "--set task.group_by=none"
_PREFIX_END = re.compile(r"\d(?=[-_. (])")


@dataclass(frozen=True)
class Groups:
    """The name of each image's group, which is "" for an image that stands alone."""

    names: Sequence[str]
    shared: str  # what the images of a group have in common

    def describe(self) -> str:
        example = min(filter(None, self.names), default="")
        return (
            f"Images with the same {self.shared}, such as {example}, stay on one side of the "
            f"split. If they are unrelated, pass {NO_GROUPS}."
        )


def find_image_groups(images: Sequence[LabelledImage], group_by: str | None) -> Groups | None:
    """Return the groups that `task.group_by` names, or else those that the data shows.

    Raises:
        JobError: If subfolders may be groups as well as kinds of their class.
    """
    if group_by == "none":
        return None
    if group_by == "folders":
        return _by_folders(images)
    columns = [*dict.fromkeys(name for image in images for name in image.cells or ())]
    if group_by is not None:
        if not columns:
            raise JobError(
                f"The images have no table with the column {group_by}. Group them by `folders` or "
                "`none`, or name their table's label with --label."
            )
        return _by_column(images, columns[find_columns(columns, [group_by])[0]])
    found = [each for name in columns if _shares_labels(images, each := _by_column(images, name))]
    if found:
        return min(found, key=lambda each: len(set(each.names)))
    if folders := _by_folders(images):
        names = sorted({*filter(None, folders.names)})
        # Folders without numbers may as well be kinds, such as breeds, which all need training.
        are_numbered = 2 * sum(any(map(str.isdigit, name)) for name in names) > len(names)
        if are_numbered and _usual_count(images, folders) >= MIN_FOLDERS_PER_CLASS:
            return folders
        if images[0].cells is None:  # Beside a table, a few folders only divide a large download.
            raise JobError(
                f"The classes have subfolders, such as {join_some(names, ', ')}. If each holds "
                "related images, such as those of one video or patient, pass --set "
                "task.group_by=folders to hold out whole subfolders. If new images will be of the "
                f"same kinds, pass {NO_GROUPS}."
            )
    return _by_prefix(images)


def many_groups(images: Sequence[LabelledImage]) -> Groups | None:
    """Return the groups of subfolders or file names, if there are enough to hold some out."""
    folders = _by_folders(images)
    if folders and _usual_count(images, folders) >= MIN_FOLDERS_PER_CLASS:
        return folders
    return _by_prefix(images)


def _by_folders(images: Sequence[LabelledImage]) -> Groups | None:
    """Group by the first level of folders that divides a class."""
    for level in range(max(len(image.folders) for image in images)):
        names = ["".join(image.folders[level : level + 1]) for image in images]
        pairs = {(image.label, name) for image, name in zip(images, names, strict=True) if name}
        if len(pairs) > len({label for label, _ in pairs}):
            return Groups(names, "subfolder")
    return None


def _by_column(images: Sequence[LabelledImage], name: str) -> Groups:
    return Groups([(image.cells or {}).get(name, "").strip() for image in images], name)


def _by_prefix(images: Sequence[LabelledImage]) -> Groups | None:
    """Group by the shortest start of the file names that ends in a number and gives many groups."""
    stems = [image.name.rpartition("/")[2].rpartition(".")[0] for image in images]
    ends = [[found.end() for found in _PREFIX_END.finditer(stem)] for stem in stems]
    for place in range(max(map(len, ends))):
        names = [s[: e[place]] if place < len(e) else "" for s, e in zip(stems, ends, strict=True)]
        groups = Groups(names, "start of their file name")
        if _usual_count(images, groups) >= MIN_PREFIXES_PER_CLASS:
            return groups if _num_repeats(names) >= MIN_REPEATED * len(images) else None
    return None


def _num_repeats(names: Sequence[str]) -> int:
    given = [*filter(None, names)]
    return len(given) - len(set(given))


def _usual_count(images: Sequence[LabelledImage], groups: Groups) -> float:
    """Return the median number of groups and lone images in the classes that have a group."""
    units = {(i.label, name or i.name) for i, name in zip(images, groups.names, strict=True)}
    counts = Counter(label for label, _ in units)
    grouped = {image.label for image, name in zip(images, groups.names, strict=True) if name}
    return statistics.median(counts[label] for label in grouped)


def _shares_labels(images: Sequence[LabelledImage], groups: Groups) -> bool:
    """Check whether a column forms many small groups, within which the label mostly repeats."""
    num_repeats = _num_repeats(groups.names)
    num_groups = len(images) - num_repeats
    sizes = Counter(image.label for image in images)
    num_needed = max(MIN_VALUES_PER_CLASS * len(sizes), len(images) / MAX_IMAGES_PER_VALUE)
    largest = max(Counter(filter(None, groups.names)).values(), default=0)
    if num_repeats < MIN_REPEATED * len(images) or num_groups < num_needed:
        return False
    if largest > MIN_REPEATED * len(images):  # This is a placeholder, such as 0 or "unknown".
        return False
    firsts: dict[str, str] = {}
    num_different = sum(
        firsts.setdefault(name, image.label) != image.label
        for image, name in zip(images, groups.names, strict=True)
        if name
    )
    by_chance = 1 - sum((size / len(images)) ** 2 for size in sizes.values())
    return num_different < by_chance * num_repeats / 2

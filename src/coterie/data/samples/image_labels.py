"""Labels the images of a folder with a column of a table that lies among them."""

from __future__ import annotations

import os
import re
import unicodedata
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from coterie.config.images_spec import CLASS
from coterie.data.features.column_cells import is_blank, lacks_label, spelling
from coterie.data.files.sources import DataSource, choose_encoding, reading
from coterie.data.samples.folder_layout import TRAIN, has_word, layout_option
from coterie.data.samples.image_folder import LabelledImage, image_name
from coterie.data.samples.images import IMAGES, LABEL_TABLES, list_images
from coterie.data.tables.csv_table import CsvTable, find_columns, list_columns, note_skipped
from coterie.data.tables.records import read_all_columns
from coterie.errors import JobError
from coterie.runs.log.event_text import join_some

MAX_SEARCHED_FOLDERS = 8
NUM_TRIED_ROWS = 200
MIN_IMAGES_PER_CLASS = 2  # on average
_SUFFIX = re.compile(f"({'|'.join(map(re.escape, IMAGES))})$", re.IGNORECASE)
Index = Mapping[str, Sequence[Path]]


def label_tables(folder: Path) -> list[Path]:
    """Return the tables below a folder, apart from those among many folders of images."""
    found = []
    for parent, folders, files in os.walk(folder):
        is_searched = len(folders) <= MAX_SEARCHED_FOLDERS
        folders[:] = [name for name in folders if is_searched and not name.startswith(".")]
        visible = (name for name in files if not name.startswith("."))
        found += [Path(parent, name) for name in visible if name.lower().endswith(LABEL_TABLES)]
    return sorted(found)


def find_label_table(folder: Path, column: str, encoding: str | None = None) -> Path:
    """Return the table that has the label column, or else raise JobError."""
    if not (paths := label_tables(folder)):
        raise JobError(
            f"{folder} has no table with the column {column}. Put one there, or remove --label to "
            "use the names of the subfolders as the classes."
        )
    if len(paths) == 1:
        return paths[0]
    names = {path: table.names for path in paths if (table := _try_to_read(path, encoding))}
    found = [path for path, own in names.items() if spelling(column) in map(spelling, own)]
    if not found:
        columns = list_columns([*dict.fromkeys(name for own in names.values() for name in own)])
        raise JobError(f"No table in {folder} has the column {column}. Choose one of {columns}.")
    for_training = [each for each in found if has_word(image_name(each, folder), TRAIN)]
    first, *others = for_training or found
    if others:
        raise JobError(
            f"The tables {join_some([image_name(each, folder) for each in found], ', ')} all have "
            f"the column {column}. Choose one with --set task.label_file=NAME."
        )
    return first


def list_from_table(
    folder: Path, file: Path, column: str, encoding: str | None = None
) -> tuple[list[LabelledImage], list[str]]:
    """Return the images that a table labels, and warnings about whatever is skipped."""
    paths = list_images(folder)[0]
    table = _read(file, [column], encoding)
    with reading(file):
        label = table.names[find_columns(table.names, [column])[0]]
        index = _index(paths, folder)
        others = [name for name in table.names if name != label]
        if not (key := _naming_column(table, others, index)):
            raise JobError(f"No column names the images in {folder}. Add one with the file names.")
        columns = {name: table.column(name) for name in others if name != key}
        images: dict[Path, LabelledImage] = {}
        skipped = []
        first_spellings: dict[str, str] = {}
        for row, (name, cell) in enumerate(zip(*map(table.column, (key, label)), strict=True)):
            if lacks_label(cell) or not (path := _file_named(name, index, folder)):
                skipped.append(name)
                continue
            own = first_spellings.setdefault(spelling(cell), cell.strip())
            cells = {n: each[row] for n, each in columns.items() if not is_blank(each[row])}
            place = image_name(path, folder)
            image = LabelledImage(path, place, own, (*place.split("/")[:-1],), cells)
            if images.setdefault(path, image).label != own:
                raise JobError(
                    f"{name} has several labels, but the model learns one class for each image. "
                    "Keep one of its rows."
                )
    notes = note_skipped(f"the image or its {label}", skipped)
    if rest := [image_name(path, folder) for path in paths if path not in images]:
        notes.append(f"Skipped because {file.name} gives them no label: {join_some(rest, ', ')}.")
    return sorted(images.values(), key=lambda each: each.name), notes


def check_classes(images: Sequence[LabelledImage], column: str) -> None:
    """Raise JobError if a label column holds measurements or descriptions."""
    if MIN_IMAGES_PER_CLASS * (num := len({each.label for each in images})) > len(images):
        raise JobError(
            f"The column {column} has {num:,} values for {len(images):,} images, but a model for "
            "images learns only classes. Choose another column with --label."
        )


def refuse_other_labels(folder: Path, paths: Sequence[Path], classes: Mapping[Path, str]) -> None:
    """Raise JobError if a table may label the images, and contradicts their folders' `classes`."""
    doubts = []
    files = label_tables(folder)
    index = _index(paths, folder) if files else {}
    for file in files:
        table = _try_to_read(file)
        if table is None or not (key := _naming_column(table, table.names, index)):
            continue
        named = [index.get(_key(cell), ()) for cell in table.column(key)]
        own = {n: classes[each[0]] for n, each in enumerate(named) if each and each[0] in classes}
        candidates = []
        for name in table.names:
            cells = table.column(name)
            pairs = {(cells[row], label) for row, label in own.items()}
            agrees = len(pairs) == len({cell for cell, _ in pairs}) == len(set(own.values()))
            if agrees and 1 < len(pairs) < len(own):  # Unique cells match folders of one image.
                return
            if name != key and 1 < len(set(cells)) <= len(cells) / MIN_IMAGES_PER_CLASS:
                candidates.append(name)
        if candidates and (own or not classes):
            doubts.append(f"{file} describes the images, with {list_columns(candidates)}")
    if doubts:
        other = f" To use the subfolders instead, pass {layout_option(CLASS)}." * bool(classes)
        raise JobError(f"{doubts[-1]}. Name the column of the classes with --label.{other}")


def _read(file: Path, needed: Sequence[str], given: str | None, unclear_as: str = "") -> CsvTable:
    source = DataSource.of(file)
    encoding, _ = choose_encoding([source], given)
    source = source.read_as(encoding or unclear_as)
    return read_all_columns(source, needed, lambda names: [*filter(None, names)])


def _try_to_read(file: Path, encoding: str | None = None) -> CsvTable | None:
    """Read a table only to see whether it describes the images."""
    with suppress(JobError):  # A dataset may come with tables that have nothing to do with labels.
        # An unclear encoding must not hide the table. Latin-1 keeps different cells different.
        return _read(file, [], encoding, unclear_as="latin-1")
    return None


def _key(name: str) -> str:
    """Return the form in which the paths and names of tables and files are compared.

    >>> _key("./scans/12/a.PNG")
    'scans_12_a'
    """
    parts = re.split(r"[/\\]", _SUFFIX.sub("", unicodedata.normalize("NFC", name.strip())))
    return "_".join(part for part in parts if part.strip("."))


def _index(paths: Sequence[Path], folder: Path) -> Index:
    """List the images under each ending of their paths."""
    index: dict[str, list[Path]] = {}
    for path in paths:
        parts = _SUFFIX.sub("", image_name(path, folder)).split("/")
        for start in range(len(parts)):
            index.setdefault("_".join(parts[start:]), []).append(path)
    return index


def _naming_column(table: CsvTable, names: Sequence[str], index: Index) -> str:
    """Return the column that names the most images, or "" if none names many."""
    step = max(1, len(table.rows) // NUM_TRIED_ROWS)
    counts: Counter[str] = Counter()
    for name in names:
        cells = set(table.column(name)[::step])
        # Row numbers may equal the names of files by chance, but not together with a suffix.
        counts[name] = sum(1 + bool(_SUFFIX.search(c)) for c in cells if _key(c) in index)
    num_expected = min(len(table.rows), len({each[0] for each in index.values()})) / step
    return next((name for name, num in counts.most_common(1) if num > num_expected / 2), "")


def _file_named(name: str, index: Index, folder: Path) -> Path | None:
    found = index.get(_key(name), ())
    if len(found) > 1:  # The splits of a competition often number their images alike.
        exact = [each for each in found if name.strip().endswith(each.suffix)] or found
        places = {each: image_name(each.parent, folder) for each in exact}
        found = [each for each, place in places.items() if has_word(place, TRAIN)] or exact
    if len(found) > 1:
        raise JobError(
            f"{name} may mean {found[0]} or {found[1]}. Write the paths of the images into the "
            "table, or move the images that it does not label out of the folder."
        )
    return found[0] if found else None

"""Reads images with boxes in the format of COCO, in the layouts that labelling tools export."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from pathlib import Path, PureWindowsPath
from typing import Annotated, Any

from pydantic import BaseModel, Field, FiniteFloat, ValidationError

from coterie.data.files.data_file import DataFile, reading
from coterie.errors import JobError

KEYS = b'"images"', b'"annotations"', b'"categories"', b'"bbox"'
Side = Annotated[FiniteFloat, Field(ge=0)]


class _Annotation(BaseModel):
    image_id: int | str
    category_id: int
    bbox: tuple[FiniteFloat, FiniteFloat, Side, Side]
    area: Side | None = None
    iscrowd: int = 0


class _Image(BaseModel):
    id: int | str
    file_name: str


class _Category(BaseModel):
    id: int
    name: str


class _File(BaseModel):
    images: Annotated[list[_Image], Field(min_length=1)]
    annotations: list[_Annotation]
    categories: list[_Category]


@dataclass(frozen=True)
class Coco:
    """Images with their annotations, whose `category_id` is a position in `classes`."""

    classes: list[str]
    paths: list[Path]
    annotations: list[list[dict[str, Any]]]


def annotation_files(path: Path) -> list[Path]:
    """Return the files with boxes in a folder and its subfolders, or the given file."""
    found = sorted([*path.glob("*.json"), *path.glob("*/*.json")]) if path.is_dir() else [path]
    with reading(path):
        return [p for p in found if all(map(DataFile(p, str(p)).mentions, KEYS))]


def read_coco(path: Path) -> Coco:
    """Read a file of annotations, and find its images."""
    with reading(path):
        try:
            file = _File.model_validate(json.loads(path.read_bytes()))
        except ValidationError as error:
            place = ".".join(map(str, (first := error.errors()[0])["loc"]))
            raise JobError(f"`{place}` is invalid: {first['msg']}. Correct it.") from None
        except ValueError as error:
            raise JobError(f"The file is not JSON in UTF-8 ({error}). Export it again.") from None
        classes = [
            *dict.fromkeys(each.name for each in sorted(file.categories, key=lambda c: c.id))
        ]
        numbers = {each.id: classes.index(each.name) for each in file.categories}
        by_image: dict[str, list[dict[str, Any]]] = {str(each.id): [] for each in file.images}
        if (len(by_image), len(numbers)) != (len(file.images), len(file.categories)):
            raise JobError("Two images or categories have the same `id`. Number them again.")
        for number, each in enumerate(file.annotations):
            if str(each.image_id) not in by_image or each.category_id not in numbers:
                raise JobError(f"`annotations.{number}` has an unknown image or category. Add it.")
            box = {"bbox": [*each.bbox], "area": each.area or each.bbox[2] * each.bbox[3]}
            about = {"category_id": numbers[each.category_id], "iscrowd": each.iscrowd}
            by_image[str(each.image_id)].append(box | about)
        paths = _find_images(path, [each.file_name for each in file.images])
    return Coco(classes, paths, [*by_image.values()])


def split_name(file: Path) -> str:
    """Return the name that COCO's layout gives to the folder with a file's images."""
    return re.sub(r"^(instances|annotations|custom)_", "", file.stem)


def _find_images(file: Path, names: list[str]) -> list[Path]:
    """Find the nearest folder that has the images. Each split may have a `1.jpg` of its own."""
    parsed = map(PureWindowsPath, names)
    relative = [Path(p.name) if p.anchor or ".." in p.parts else Path(*p.parts) for p in parsed]
    split = split_name(file)
    for root in (file.parent, file.resolve().parent.parent):
        for folder in (root / each for each in (split, f"images/{split}", "", "images", "data")):
            paths = [folder / name for name in relative]
            if not (missing := [each for each in paths if not each.is_file()]):
                return paths
            if len(missing) < len(paths):
                raise JobError(f"The image {missing[0]} is missing. Add it, or remove its entry.")
    raise JobError(f"The image {names[0]} was not found. Put the images into {file.parent}.")

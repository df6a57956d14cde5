"""Reads images with boxes in the format of COCO, and scores detections against them."""

from __future__ import annotations

import io
import json
import re
from collections.abc import Sequence
from contextlib import redirect_stdout
from dataclasses import dataclass
from os.path import abspath
from pathlib import Path, PureWindowsPath
from typing import Annotated, Any

from pydantic import BaseModel, Field, FiniteFloat, ValidationError

from coterie.data.files.data_file import DataFile, reading
from coterie.errors import JobError

KEYS = b'"images"', b'"annotations"', b'"categories"', b'"bbox"'
JSON = "*.[jJ][sS][oO][nN]"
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
    width: int | float | None = None
    height: int | float | None = None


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
    sizes: list[tuple[float | None, float | None]]  # the width and height that the file states

    @property
    def used_classes(self) -> list[str]:
        numbers = {box["category_id"] for boxes in self.annotations for box in boxes}
        return [self.classes[number] for number in sorted(numbers)]


def annotation_files(path: Path) -> list[Path]:
    """Return the files with boxes in a folder and its subfolders, or the given file."""
    found = sorted([*path.glob(JSON), *path.glob(f"*/{JSON}")]) if path.is_dir() else [path]
    with reading(path):
        return [p for p in found if all(map(DataFile(p, str(p)).mentions, KEYS))]


def read_coco(path: Path, within: Path | None = None) -> Coco:
    """Read a file of annotations, and find its images. All must lie `within` a given folder."""
    with reading(path):
        _check_within([path], within)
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
        _check_within(paths, within)
    return Coco(classes, paths, [*by_image.values()], [(i.width, i.height) for i in file.images])


def _check_within(paths: list[Path], folder: Path | None) -> None:
    for path in paths:
        if folder and not Path(abspath(path)).is_relative_to(abspath(folder)):
            raise JobError(f"{path} is outside the job's folder {folder}. Move it there.")


def split_name(file: Path) -> str:
    """Return the name that COCO's layout gives to the folder with a file's images."""
    return re.sub(r"^(instances|annotations|custom)_", "", file.stem)


def _find_images(file: Path, names: list[str]) -> list[Path]:
    """Find the nearest folder that has the images. Each split may have a `1.jpg` of its own."""
    parsed = map(PureWindowsPath, names)
    relative = [Path(p.name) if p.anchor or ".." in p.parts else Path(*p.parts) for p in parsed]
    split = split_name(file)
    for root in (file.parent, Path(abspath(file)).parent.parent):
        for folder in (root / each for each in (split, f"images/{split}", "", "images", "data")):
            paths = [folder / name for name in relative]
            if not (missing := [each for each in paths if not each.is_file()]):
                return paths
            if len(missing) < len(paths):
                raise JobError(f"The image {missing[0]} is missing. Add it, or remove its entry.")
    raise JobError(f"The image {names[0]} was not found. Put the images into {file.parent}.")


def average_precisions(annotations: Sequence[Any], objects: Sequence[Any]) -> dict[str, float]:
    """Return COCO's mAP over the IoU thresholds from 0.5 to 0.95, and at 0.5 alone.

    For each image, `objects` lists the category, the score and the corners of each detection.
    """
    from pycocotools.coco import COCO
    from pycocotools.cocoeval import COCOeval

    def as_annotation(category: int, score: float, corners: Any) -> dict[str, Any]:
        left, top, right, bottom = corners
        box = [left, top, right - left, bottom - top]
        return {"bbox": box, "area": box[2] * box[3], "category_id": category, "score": score}

    def indexed(by_image: Any) -> Any:
        boxes = [{**box, "image_id": n} for n, each in enumerate(by_image) for box in each]
        (index := COCO()).dataset = {
            "images": [{"id": number} for number in range(len(annotations))],
            "categories": [{"id": number} for number in {box["category_id"] for box in boxes}],
            "annotations": [{**box, "id": number} for number, box in enumerate(boxes, 1)],
        }
        index.createIndex()
        return index

    found = ([as_annotation(*one) for one in each] for each in objects)
    with redirect_stdout(io.StringIO()):
        evaluation = COCOeval(indexed(annotations), indexed(found), "bbox")
        evaluation.evaluate()
        evaluation.accumulate()
        evaluation.summarize()
    return {"map": float(evaluation.stats[0]), "map_50": float(evaluation.stats[1])}

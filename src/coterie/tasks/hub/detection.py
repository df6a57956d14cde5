"""Trains an object detector on boxes in COCO's format."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

from torch import Tensor, nn

from coterie.config.hub_specs import DetectionSpec
from coterie.config.task_specs import TEST_LOSS
from coterie.data.files.sources import reading
from coterie.data.pretrained.task_model import locate_pretrained
from coterie.data.samples.coco import average_precisions, read_coco
from coterie.data.samples.images import convert_image, decode_image
from coterie.errors import JobError
from coterie.machine.dependencies.torch_modules import device_of
from coterie.tasks.datasets.samples import to_device
from coterie.tasks.hub.base import HubTraining, digest
from coterie.tasks.hub.model import with_classes
from coterie.tasks.sharing.loading import LoadedData
from coterie.types import Batch

Annotated = tuple[Path, list[dict[str, Any]]]


@dataclass(frozen=True)
class ImageFiles:
    """The bytes of image files with their annotations, which are smaller to send than pixels."""

    samples: Sequence[Annotated]
    reads_in_threads = True

    def __len__(self) -> int:
        return len(self.samples)

    def __getitem__(self, index: int) -> tuple[bytes, Any]:
        path, boxes = self.samples[index]
        with reading(path):
            return path.read_bytes(), boxes


@dataclass(frozen=True)
class DetectionBatch:
    """The model's inputs, with the boxes, the height and the width of each image."""

    inputs: dict[str, Any]
    boxes: list[Any]
    sizes: list[tuple[int, int]]


@dataclass(frozen=True)
class ProcessImages:
    """Decodes the images of a batch, and passes them to the model's own processor."""

    processor: Any
    reads_in_threads = True

    def __call__(self, samples: list[tuple[bytes, Any]]) -> DetectionBatch:
        images = [convert_image(decode_image(content), "RGB") for content, _ in samples]
        boxes = [own for _, own in samples]
        annotations = [{"image_id": 0, "annotations": own} for own in boxes]
        inputs = dict(self.processor(images=images, annotations=annotations, return_tensors="pt"))
        inputs["labels"] = [*map(dict, inputs["labels"])]
        return DetectionBatch(inputs, boxes, [each.size[::-1] for each in images])


def _keys(images: Sequence[Annotated]) -> list[bytes]:
    return [hashlib.sha256(path.read_bytes()).digest() for path, _ in images]


class ObjectDetection(HubTraining):
    """Trains a detector with its built-in loss, which each agent averages over its own images."""

    kind = "detection"
    reads_images = True
    spec: DetectionSpec
    score_batch_size = 1  # Padding would make the scores differ from those of `predict`.

    def __init__(self, name: str, spec: DetectionSpec, root: str) -> None:
        super().__init__(name, spec, root)
        self.collate = ProcessImages(self.processor)

    def read(self) -> LoadedData:
        spec = self.spec
        train = self._read(spec.train, spec.annotations)
        if spec.test_annotations:
            test = self._read(spec.test or spec.train, spec.test_annotations)
            sides = [train, self.scored(test, _keys(test), _keys(train))]
        elif spec.test:
            raise JobError("`task.test` needs `task.test_annotations`. Name its JSON file.")
        else:
            sides = self.hold_out(train, _keys(train))
        for noun, side in zip(("training", "test"), sides, strict=True):
            if not any(boxes for _, boxes in side):
                raise JobError(f"No {noun} image has a box. Add some, or change --validation.")
        digests = [digest((p.name, p.stat().st_size, boxes) for p, boxes in s) for s in sides]
        return LoadedData([*map(ImageFiles, sides)], {"digests": digests})

    def _read(self, folder: str, name: str) -> list[Annotated]:
        """Read a file of annotations, and number its categories as the model does."""
        coco = read_coco(path := Path(self.root, folder, name), within=Path(self.root, folder))
        config = with_classes(locate_pretrained(self.spec, self.root), self.spec.classes)
        numbers = {name: number for number, name in config.id2label.items()}
        if unknown := [each for each in coco.used_classes if each not in numbers]:
            raise JobError(f"{path} has the category {unknown[0]!r:.60}. Add it to `task.classes`.")
        return [
            (
                image,
                [box | {"category_id": numbers[coco.classes[box["category_id"]]]} for box in own],
            )
            for image, own in zip(coco.paths, coco.annotations, strict=True)
        ]

    def _forward(self, model: nn.Module, batch: Batch) -> Any:
        inputs = to_device(batch.data.inputs, device_of(model))
        with self.autocast(model):
            return model(**inputs)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        loss: Tensor = self._forward(model, batch).loss
        return loss.float()

    def score_batch(self, model: nn.Module, batch: Batch) -> Any:
        outputs = self._forward(model, batch)
        (found,) = self.processor.post_process_object_detection(outputs, 0.0, batch.data.sizes)
        columns = found["labels"], found["scores"], found["boxes"].int()  # as its pipeline does
        objects = [*zip(*(each.tolist() for each in columns), strict=True)]
        return outputs.loss.item(), batch.data.boxes[0], objects

    def trivial_scores(self, model: nn.Module) -> tuple[str, dict[str, float]]:
        if self.spec.classes:  # The pretrained model does not know them.
            return "a model that finds nothing", {"map": 0.0}
        return super().trivial_scores(model)

    def combine_scores(self, outputs: Iterable[Any]) -> dict[str, float]:
        losses, annotations, objects = zip(*outputs, strict=True)
        return average_precisions(annotations, objects) | {TEST_LOSS: fmean(losses)}

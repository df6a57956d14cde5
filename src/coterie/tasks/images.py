"""The task that classifies a folder of images, and the preprocessing that serving shares with it.

Legend of shape suffixes: B images of a batch, C channels, H height, W width, K classes.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from coterie.config.images_spec import ImagesSpec
from coterie.data.samples.image_folder import (
    LabelledImage,
    class_numbers,
    hold_out,
    hold_out_distinct,
    list_labelled,
)
from coterie.data.samples.images import convert_image, decode_image, on_white
from coterie.errors import JobError
from coterie.runs.log.event_text import join_some
from coterie.runs.log.shown_metrics import TRIVIAL_ACCURACY
from coterie.tasks.datasets.samples import MapStyle, read_samples
from coterie.tasks.image_models import build_image_model
from coterie.tasks.sharing.loading import LoadedData, load_data
from coterie.tasks.supervised import Supervised
from coterie.tasks.tabular import METRICS

MAX_CACHED_BYTES = 512 << 20  # of resized images, for each dataset


def prepare_image(image: Any, spec: ImagesSpec) -> Tensor:
    """Convert a PIL image to the model's input.

    >>> from PIL import Image
    >>> spec = ImagesSpec(train="photos", classes=["cat", "dog"], size=[1, 2], channels=1)
    >>> prepare_image(Image.new("RGB", (9, 9), "white"), spec)
    tensor([[[1., 1.]]])
    """
    return _normalize(_resize(image, spec), spec)


def processor_config(spec: ImagesSpec) -> dict[str, Any]:
    """Return the settings of a transformers image processor that does what `prepare_image` does.

    They differ only for transparent and 16-bit images, which that processor does not convert.
    """
    channels, height, width = spec.shape
    return {
        "image_processor_type": "ViTImageProcessor",  # It resizes without cropping.
        "size": {"height": height, "width": width},
        "resample": 3,  # bicubic
        "do_convert_rgb": channels == 3,
        "on_white": True,  # Only Coterie reads this key.
        "image_mean": spec.mean * (channels // len(spec.mean)),
        "image_std": spec.std * (channels // len(spec.std)),
    }


def _resize(image: Any, spec: ImagesSpec) -> Tensor:
    """Return the bytes of the whole image at the model's size. A crop could lose the subject."""
    from PIL import Image

    channels, height, width = spec.shape
    image = convert_image(on_white(image), "L" if channels == 1 else "RGB")
    image = image.resize((width, height), Image.Resampling.BICUBIC)
    return torch.from_numpy(np.atleast_3d(np.array(image))).permute(2, 0, 1).contiguous()


def _normalize(pixels_CHW: Tensor, spec: ImagesSpec) -> Tensor:
    mean_C11, std_C11 = (torch.tensor(each).view(-1, 1, 1) for each in (spec.mean, spec.std))
    return (pixels_CHW / 255 - mean_C11) / std_C11


def _augment(images_BCHW: Tensor, jitter: float, flip: bool) -> Tensor:
    """Shift, zoom and mirror each image at random."""
    num = len(images_BCHW)
    zoom_B, *shifts = jitter * (2 * torch.rand(3, num) - 1)
    mirror_B = torch.where(torch.rand(num) < (0.5 if flip else 0.0), -1.0, 1.0)
    maps_B23 = torch.zeros(num, 2, 3)
    maps_B23[:, 0, 0], maps_B23[:, 1, 1] = mirror_B * (1 + zoom_B), 1 + zoom_B
    maps_B23[:, :, 2] = 2 * torch.stack(shifts, dim=1)  # An image spans from -1 to 1.
    grid = F.affine_grid(maps_B23, list(images_BCHW.shape), align_corners=False)
    return F.grid_sample(images_BCHW, grid, padding_mode="border", align_corners=False)


class ImageSet:
    """A dataset that normalises and augments resized images, and adds their labels."""

    def __init__(
        self, pixels: MapStyle, labels: Sequence[int], digest: str, spec: ImagesSpec, augments: bool
    ) -> None:
        self.pixels = pixels
        self.labels = labels
        self.digest = digest
        self.classes = spec.classes
        self._spec = spec
        self._augments = augments and bool(spec.jitter or spec.flip)

    def __len__(self) -> int:
        return len(self.pixels)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        return self.__getitems__([index])[0]

    def __getitems__(self, indices: Sequence[int]) -> list[tuple[Tensor, int]]:
        images_BCHW = _normalize(torch.stack(read_samples(self.pixels, indices)), self._spec)
        if self._augments:
            images_BCHW = _augment(images_BCHW, self._spec.jitter, self._spec.flip)
        return [(image, self.labels[n]) for image, n in zip(images_BCHW, indices, strict=True)]


class ResizedImages:
    """The bytes of image files at the model's size, which are kept for later epochs."""

    def __init__(self, images: Sequence[LabelledImage], spec: ImagesSpec) -> None:
        self._paths = [image.path for image in images]
        self._spec = spec
        self._cache: dict[int, Tensor] = {}

    def __len__(self) -> int:
        return len(self._paths)

    def __getitem__(self, index: int) -> Tensor:
        if (pixels_CHW := self._cache.get(index)) is None:
            try:
                pixels_CHW = _resize(decode_image(self._paths[index]), self._spec)
            except JobError as error:
                raise JobError(f"{self._paths[index]}: {error}") from None
            if len(self._cache) * pixels_CHW.nbytes < MAX_CACHED_BYTES:
                self._cache[index] = pixels_CHW
        return pixels_CHW


class ImagesTask(Supervised):
    """Supervised learning on two `ImageSet`s."""

    @property
    def examples_digest(self) -> str:
        """A digest of the training files' names, by which agents detect that they differ."""
        assert isinstance(self.train, ImageSet)
        return self.train.digest


def _read_folders(spec: ImagesSpec, root: str) -> LoadedData:
    train_folder = Path(root, spec.train)
    test_folder = Path(root, spec.test or spec.train)
    train = list_labelled(train_folder)[0]
    split = hold_out_distinct if spec.split == "distinct" else hold_out
    train, test = (
        (train, list_labelled(test_folder)[0]) if spec.test else split(train, spec.holdout)
    )
    labels = class_numbers(train, spec.classes, train_folder)
    found = set(labels)
    if missing := [each for number, each in enumerate(spec.classes) if number not in found]:
        raise JobError(
            f"{train_folder} has no images of {join_some(missing, ', ')}. Add them, or correct "
            "task.classes."
        )
    names = "\n".join(image.name for image in train)
    digest = hashlib.sha256(names.encode(errors="replace")).hexdigest()
    sizes_bytes = np.array([image.path.stat().st_size for image in (*train, *test)], np.int64)
    summary = {
        "labels": [labels, class_numbers(test, spec.classes, test_folder)],
        "digest": digest,
        "sizes_digest": hashlib.sha256(sizes_bytes.data).hexdigest(),  # reveals replaced files
    }
    return LoadedData([ResizedImages(train, spec), ResizedImages(test, spec)], summary)


def images_task(name: str, spec: ImagesSpec, root: str) -> ImagesTask:
    """Build the task that a job describes, or raise JobError if its folders do not fit it."""
    data = load_data(f"{spec.train} for {name}", functools.partial(_read_folders, spec, root))
    train, test = zip(data.datasets, data.summary["labels"], strict=True)
    task = ImagesTask(
        name,
        functools.partial(build_image_model, spec, root),
        ImageSet(*train, data.summary["digest"], spec, augments=True),
        ImageSet(*test, "", spec, augments=False),
        functools.partial(_cross_entropy, num_classes=len(spec.classes)),
        metrics={metric: METRICS[metric] for metric in (*spec.scores, TRIVIAL_ACCURACY)},
    )
    return task.with_small_test_batches() if spec.pretrained else task


def _cross_entropy(logits_BK: Tensor, labels_B: Tensor, num_classes: int) -> Tensor:
    if logits_BK.shape[1:] != (num_classes,):  # Further outputs would have no class names.
        raise JobError(
            f"The model returns the shape {list(logits_BK.shape[1:])} for an image, but there are "
            f"{num_classes} classes. Give it one output for each class."
        )
    return F.cross_entropy(logits_BK, labels_B)

"""The task that classifies a folder of images, and the preprocessing that serving shares with it.

Legend of shape suffixes: B images of a batch, C channels, H height, W width, K classes.
"""

from __future__ import annotations

import functools
import hashlib
import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from coterie.config.images_spec import ImagesSpec
from coterie.data.samples.held_out import note_left_out
from coterie.data.samples.image_folder import class_numbers, sample_ranges
from coterie.data.samples.image_groups import find_image_groups
from coterie.data.samples.image_sets import list_known, list_training
from coterie.data.samples.image_split import Sides, scored_images, split_by_names, split_images
from coterie.data.samples.pixel_range import FULL_RANGE, require_contrast
from coterie.data.samples.sample_files import warn
from coterie.errors import JobError
from coterie.machine.compute.host_copies import hand_over, stack_for, to_device
from coterie.machine.dependencies.torch_modules import device_of
from coterie.runs.log.event_text import join_some
from coterie.runs.log.shown_metrics import TRIVIAL_ACCURACY
from coterie.tasks.datasets.columns import BatchedDataset
from coterie.tasks.datasets.samples import MapStyle
from coterie.tasks.image_models import build_image_model
from coterie.tasks.inputs.pipeline import CPU, end_wait, input_device, read_batch
from coterie.tasks.inputs.resized_images import ResizedImages
from coterie.tasks.inputs.resized_images import resize_image as resize_image
from coterie.tasks.sharing.loading import LoadedData, load_data
from coterie.tasks.supervised import Supervised
from coterie.tasks.tabular import METRICS, class_metrics


def prepare_image(image: Any, spec: ImagesSpec) -> Tensor:
    """Convert a PIL image to the model's input.

    >>> from PIL import Image
    >>> spec = ImagesSpec(train="photos", classes=["cat", "dog"], size=[1, 2], channels=1)
    >>> prepare_image(Image.new("RGB", (9, 9), "white"), spec)
    tensor([[[1., 1.]]])
    """
    return finish_images(resize_image(image, spec)[None], spec, None)[0]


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
        "on_white": True,  # Only Coterie reads this key and the next.
        **({"pixel_range": spec.pixel_range} if spec.pixel_range else {}),
        "image_mean": spec.mean * (channels // len(spec.mean)),
        "image_std": spec.std * (channels // len(spec.std)),
    }


def finish_images(pixels_BCHW: Tensor, spec: ImagesSpec, maps_B23: Tensor | None) -> Tensor:
    """Normalise bytes on their device, and move each image by its affine map if there are any."""
    device = pixels_BCHW.device
    mean_C11 = to_device(torch.tensor(spec.mean).view(-1, 1, 1), device)
    std_C11 = to_device(torch.tensor(spec.std).view(-1, 1, 1), device)
    images_BCHW = (pixels_BCHW / 255).sub_(mean_C11).div_(std_C11)
    if maps_B23 is None:
        return images_BCHW
    grid_BHW2 = F.affine_grid(to_device(maps_B23, device), list(images_BCHW.shape), False)
    if device.type != "mps":
        return F.grid_sample(images_BCHW, grid_BHW2, padding_mode="border", align_corners=False)
    return _sample_within_border(images_BCHW, grid_BHW2)


def _sample_within_border(images_BCHW: Tensor, grid_BHW2: Tensor) -> Tensor:
    """Do what the padding mode `border` does, which some releases lack on Apple's GPUs."""
    height, width = images_BCHW.shape[2:]
    grid_BHW2[..., 0].clamp_(1 / width - 1, 1 - 1 / width)
    grid_BHW2[..., 1].clamp_(1 / height - 1, 1 - 1 / height)
    return F.grid_sample(images_BCHW, grid_BHW2, align_corners=False)


def _random_maps(num: int, jitter: float, flip: bool) -> Tensor:
    """Draw a shift, a zoom and a mirroring for each image, on the CPU for every device."""
    # The device waits meanwhile, and NumPy computes with small arrays several times as fast.
    changes_3B = jitter * (2 * torch.rand(3, num).numpy() - 1)
    is_mirrored_B = torch.rand(num).numpy() < (0.5 if flip else 0.0)
    zoom_B = 1 + changes_3B[0]
    maps_B23 = np.zeros((num, 2, 3), zoom_B.dtype)
    maps_B23[:, 0, 0] = np.where(is_mirrored_B, -zoom_B, zoom_B)
    maps_B23[:, 1, 1] = zoom_B
    maps_B23[:, :, 2] = 2 * changes_3B[1:].T  # An image spans from -1 to 1.
    return torch.from_numpy(maps_B23)


@dataclass(frozen=True)
class _Stack:
    """Collates resized images for a device."""

    device: torch.device
    reads_in_threads = True

    def __call__(self, samples: list[Tensor]) -> Tensor:
        return stack_for(self.device, samples)


_stack_for = functools.cache(_Stack)  # The pipeline recognises its collate function by identity.


class ImageSet(BatchedDataset):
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
        images_BCHW = self._images(indices, CPU)
        return [(image, self.labels[n]) for image, n in zip(images_BCHW, indices, strict=True)]

    def take(self, indices: Sequence[int]) -> list[Tensor]:
        """Return images and labels. Within an input pipeline, the images are on its device."""
        images_BCHW = self._images(indices, input_device())
        return [images_BCHW, torch.tensor([self.labels[index] for index in indices])]

    def _images(self, indices: Sequence[int], device: torch.device) -> Tensor:
        spec = self._spec
        pixels_BCHW = read_batch(self.pixels, indices, _stack_for(device))
        end_wait()
        maps_B23 = _random_maps(len(indices), spec.jitter, spec.flip) if self._augments else None
        return finish_images(hand_over(pixels_BCHW, device), spec, maps_B23)


class ImagesTask(Supervised):
    """Supervised learning on two `ImageSet`s."""

    reads_images = True
    summary: Mapping[str, Any]  # what was found while the folders were read

    def _evaluate_batch(self, model: nn.Module, data: Any) -> tuple[Tensor, Any, Any]:
        device = device_of(model)
        # Tensor cores convolve with channels last. Every later activation follows the images, so
        # the weights can keep the layout of flat vectors and checkpoints.
        if self.auto_dtypes and device.type == "cuda" and self.pass_dtype(model) != torch.float32:
            images_BCHW, labels_B = data
            images_BCHW = to_device(images_BCHW, device)
            data = images_BCHW.contiguous(memory_format=torch.channels_last), labels_B
        return super()._evaluate_batch(model, data)

    def check_learning(self, model: nn.Module) -> list[str]:
        """Refuse images that would lose their contrast, and say which ones stay together."""
        require_contrast(self.summary["ranges"], FULL_RANGE)
        return [*self.summary["lines"]]

    @property
    def examples_digest(self) -> str:
        """A digest of the training files' names, by which agents detect that they differ."""
        assert isinstance(self.train, ImageSet)
        return self.train.digest


def _list_sides(spec: ImagesSpec, train_folder: Path, test_folder: Path) -> tuple[Sides, list[str]]:
    """Return the images of both sides, and lines about how they were chosen."""
    images = list_training(spec, train_folder)[0]
    if spec.test:
        test = list_known(test_folder, spec.classes, spec)[0]
        is_scored = scored_images(images, test) | (not spec.splits_by_content)
        warn(test_folder, note_left_out(is_scored, "images"))
        return (images, [*itertools.compress(test, is_scored)]), []
    if not spec.splits_by_content:
        return split_by_names(images, spec.holdout, spec.split == "distinct"), []
    groups = find_image_groups(images, spec.group_by)
    lines = [groups.describe()] if groups and not spec.group_by else []
    return split_images(images, spec.holdout, groups), lines


def _read_folders(spec: ImagesSpec, root: str) -> LoadedData:
    train_folder = Path(root, spec.train)
    test_folder = Path(root, spec.test or spec.train)
    (train, test), lines = _list_sides(spec, train_folder, test_folder)
    labels = class_numbers(train, spec.classes, train_folder)
    found = set(labels)
    if missing := [each for number, each in enumerate(spec.classes) if number not in found]:
        raise JobError(
            f"{train_folder} has no images of {join_some(missing, ', ')}. Add them, or correct "
            "task.classes."
        )
    names = "\n".join(image.identity for image in train)
    digest = hashlib.sha256(names.encode(errors="replace")).hexdigest()
    # A run of an earlier release resumes with the pixels that it has been trained on.
    is_checked = spec.splits_by_content and not spec.pixel_range
    summary = {
        "labels": [labels, class_numbers(test, spec.classes, test_folder)],
        "digest": digest,
        "lines": lines,
        "ranges": [[*each] for each in sample_ranges(train)] if is_checked else [],
    }
    return LoadedData([ResizedImages(train, spec), ResizedImages(test, spec)], summary)


def images_task(name: str, spec: ImagesSpec, root: str) -> ImagesTask:
    """Build the task that a job describes, or raise JobError if its folders do not fit it."""
    data = load_data(f"{spec.train} for {name}", functools.partial(_read_folders, spec, root))
    train, test = zip(data.datasets, data.summary["labels"], strict=True)
    metrics = (*spec.scores, TRIVIAL_ACCURACY, *class_metrics(train[1]))
    task = ImagesTask(
        name,
        functools.partial(build_image_model, spec, root),
        ImageSet(*train, data.summary["digest"], spec, augments=True),
        ImageSet(*test, "", spec, augments=False),
        functools.partial(_cross_entropy, num_classes=len(spec.classes)),
        metrics={metric: METRICS[metric] for metric in metrics},
        precision=spec.precision,
    )
    vars(task)["summary"] = data.summary
    return task.with_pretrained_model() if spec.pretrained else task


def _cross_entropy(logits_BK: Tensor, labels_B: Tensor, num_classes: int) -> Tensor:
    if logits_BK.shape[1:] != (num_classes,):  # Further outputs would have no class names.
        raise JobError(
            f"The model returns the shape {list(logits_BK.shape[1:])} for an image, but there are "
            f"{num_classes} classes. Give it one output for each class."
        )
    return F.cross_entropy(logits_BK, labels_B)

"""Builds the model of an image task: a small network, a pretrained model or the user's own."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import nn

from coterie.config.images_spec import ImagesSpec
from coterie.data.pretrained.errors import pretrained_errors
from coterie.data.pretrained.loading import load_config, load_image_processor
from coterie.data.pretrained.task_model import locate_pretrained
from coterie.data.pretrained.whole_model import build_model, head_weights, load_model
from coterie.errors import JobError
from coterie.machine.dependencies.torch_internals import BatchNorm
from coterie.runs.signature import Signature
from coterie.tasks.base import Weights
from coterie.tasks.building.references import instantiate, resolve
from coterie.tasks.datasets.samples import built
from coterie.tasks.hub.model import with_classes
from coterie.tasks.optimizers import IS_HEAD

WIDTHS = (16, 32, 64, 128)  # channels of the small network's blocks; later blocks repeat the last
MAX_MAP_SIDE = 4  # Blocks are added until the feature map is this small.
NUM_GROUPS = 8
DEFAULT_SIDE_PIXELS = 224


def build_image_model(spec: ImagesSpec, root: str, is_pretrained: bool = True) -> nn.Module:
    """Build the model of a job. Without `is_pretrained`, no weights are downloaded or read."""
    if spec.model is not None:
        given = resolve(spec.model, root)
        create = partial(instantiate, spec.model, root)
        return built("model", given if isinstance(given, nn.Module) else create)
    if spec.pretrained is None:
        return small_network(spec.shape, len(spec.classes))
    source = locate_pretrained(spec, root, with_weights=is_pretrained)
    model = pretrained_classifier(source, spec.classes, is_pretrained)
    for layer in model.train().modules() if spec.freeze_batch_norm else ():
        if isinstance(layer, BatchNorm):
            layer.eval()
    return model


def small_network(shape: Sequence[int], num_classes: int) -> nn.Sequential:
    """Build a convolutional network for images of this shape.

    Unlike batch normalisation, group normalisation does not depend on how agents divide a batch.

    >>> small_network((3, 20, 64), 5)(torch.zeros(2, 3, 20, 64)).shape
    torch.Size([2, 5])
    """
    (channels, height, width), blocks = shape, list[nn.Module]()
    while not blocks or max(height, width) > MAX_MAP_SIDE:
        wider = WIDTHS[min(len(blocks), len(WIDTHS) - 1)]
        layers = (*_convolution(channels, wider), *_convolution(wider, wider))
        blocks.append(nn.Sequential(*layers, nn.MaxPool2d(2, ceil_mode=True)))
        channels = wider
        height = (height + 1) // 2
        width = (width + 1) // 2
    head = nn.Linear(channels * height * width, num_classes)
    _start_at_zero(head)
    return nn.Sequential(*blocks, nn.Flatten(), nn.Dropout(0.2), head)


def _convolution(num_in: int, num_out: int) -> tuple[nn.Module, ...]:
    return nn.Conv2d(num_in, num_out, 3, padding=1), nn.GroupNorm(NUM_GROUPS, num_out), nn.ReLU()


def _start_at_zero(head: nn.Module) -> None:
    """Zero a head, so that its first gradients do not push the features in random directions."""
    for parameter in head.parameters():
        nn.init.zeros_(parameter)


def pretrained_classifier(source: str, classes: Sequence[str], is_pretrained: bool) -> nn.Module:
    """Load a transformers or timm model with a head for these classes."""
    config = with_classes(source, classes)
    import transformers

    if type(config) not in transformers.MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING:
        raise JobError(
            f"{source} is a {config.model_type} model, which cannot classify images. Choose "
            "one such as microsoft/resnet-50 or facebook/dinov2-small."
        )
    # Half precision would round small updates away, and is very slow on most CPUs.
    options = {"config": config, "dtype": torch.float32, "trust_remote_code": False}
    if not is_pretrained:
        with pretrained_errors(source):
            fresh: nn.Module = build_model(transformers.AutoModelForImageClassification, **options)
        return fresh
    model: nn.Module = load_model(
        source, "AutoModelForImageClassification", new_weights=_new_head, **options
    )
    *_, head = (part for part in model.modules() if isinstance(part, nn.Linear | nn.Conv2d))
    if len(head.weight) == len(classes):
        _start_at_zero(head)
        for parameter in head.parameters():
            vars(parameter)[IS_HEAD] = True
    return model


def _new_head(model: Any) -> set[str]:
    """Return the names of the weights that a pretrained backbone need not have."""
    if head := head_weights(model):
        # BEiT adds a normalised pooler for classification.
        return head | {name for name in model.state_dict() if ".pooler." in name}
    # The models of timm have no separate backbone, and distilled ones have two heads.
    layers = [each for each in model.named_modules() if isinstance(each[1], nn.Linear | nn.Conv2d)]
    heads = [name for name, layer in layers[-2:] if len(layer.weight) == model.config.num_labels]
    return {f"{name}.{kind}" for name in heads for kind in ("weight", "bias")}


def pretrained_input(source: str) -> dict[str, Any]:
    """Return the `size`, `channels`, `mean` and `std` with which a model was pretrained."""
    config = load_config(source)
    if timm_config := getattr(config, "pretrained_cfg", None):
        channels, *size = timm_config["input_size"]
        mean, std = timm_config["mean"], timm_config["std"]
    else:
        processor = load_image_processor(source).to_dict()
        channels, size = getattr(config, "num_channels", 3), _processed_size(processor)
        normalizes = processor.get("do_normalize") and processor.get("image_mean") is not None
        mean, std = (processor["image_mean"], processor["image_std"]) if normalizes else (0, 1)
    return {"size": size, "channels": channels, "mean": _floats(mean), "std": _floats(std)}


def _processed_size(processor: Mapping[str, Any]) -> list[int]:
    """Return the height and width of what an image processor returns for a square image.

    >>> _processed_size({"size": {"shortest_edge": 256}, "crop_size": 224, "do_center_crop": True})
    [224, 224]
    """
    size = (processor.get("do_center_crop") and processor.get("crop_size")) or processor.get("size")
    if not isinstance(size, Mapping):
        return [size or DEFAULT_SIDE_PIXELS] * 2
    side = size.get("shortest_edge") or DEFAULT_SIDE_PIXELS
    return [size.get("height") or side, size.get("width") or side]


def _floats(values: float | Sequence[float]) -> list[float]:
    return [float(each) for each in (values if isinstance(values, Sequence) else [values])]


def trained_model(
    spec: ImagesSpec, root: str, weights: Weights, signature: Signature
) -> tuple[nn.Module, Weights]:
    """Build the model for the weights of a finished run, without loading pretrained ones."""
    return build_image_model(spec, root, is_pretrained=False), weights

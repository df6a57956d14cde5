"""The `task` sections that fine-tune an encoder-decoder or a detector. No torch is imported."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field

from coterie.config.data_names import DataNames, Encoding
from coterie.config.fields import Positive, omitted_if_none
from coterie.config.images_spec import Name
from coterie.config.precision import Precision
from coterie.config.task_section import PretrainedSpec


class HubSpec(PretrainedSpec):
    """The settings that the tasks `seq2seq` and `detection` have in common."""

    pretrained: Name
    """The Hub ID or folder of the model to fine-tune."""
    revision: Name | None = None
    """The branch, tag or commit of `pretrained` on the Hub. A run replaces it with the commit, or
    with the SHA-256 of a folder's weights, so that it always loads the same model."""
    holdout: Annotated[float, Field(strict=True, gt=0, lt=1)] | None = None
    """The fraction of the samples that is held out if the job names no test data. The default is
    0.05, but at most 200 samples."""
    split_version: Literal[1, 2] | None = None
    """With 2, samples are held out by their content, and with 1 by their position. A new run uses 2
    by default, and a resumed run keeps its version."""
    max_grad_norm: Positive | None = 1.0
    """The norm to which gradients are clipped."""
    precision: Precision = "auto"

    model_builder = "coterie.tasks.hub.model:trained_model"

    _serialize = omitted_if_none("revision", "split_version")

    @property
    def scores(self) -> tuple[str, ...]:
        return ()

    def describe(self) -> str:
        return f"fine-tunes {self.pretrained} on {', '.join(self.data_paths['train'])}"

    @property
    def needed_packages(self) -> dict[str, str]:
        return {"transformers": f"the model {self.pretrained}"}


class Seq2SeqSpec(HubSpec):
    """Fine-tuning of an encoder-decoder, such as T5 or BART, on pairs of texts."""

    kind: Literal["seq2seq"] = "seq2seq"
    """Selects training on pairs of texts."""
    train: DataNames
    """The training data: a file or pattern relative to `root`, a dataset on the Hub, or a list of
    these."""
    test: DataNames | None = None
    """The data on which the model is evaluated. By default, a part of `train` is held out."""
    encoding: Encoding | None = None
    """The encoding of the files that are not in Unicode."""
    text: Name = "text"
    """The column with the source text."""
    label: Name = "label"
    """The column with the target text, such as a translation or a summary."""
    max_length: Annotated[int, Field(strict=True, ge=2)] | None = None
    """The number of tokens after which training truncates a text or a label. The default is the
    model's limit."""

    builder = "coterie.tasks.hub.seq2seq:Seq2Seq"
    optional_packages = ("sacrebleu",)
    preprocessing_keys = frozenset({"text", "label"})


class DetectionSpec(HubSpec):
    """Fine-tuning of an object detector, such as DETR, on boxes in COCO's format."""

    kind: Literal["detection"] = "detection"
    """Selects object detection."""
    train: Name
    """The folder that holds the images and their annotations, relative to `root`."""
    annotations: Name
    """The JSON file with the training annotations, relative to `train`."""
    test: Name | None = None
    """The folder that holds the test data. The default is `train`."""
    test_annotations: Name | None = None
    """The JSON file on which the model is evaluated, relative to `test`. By default, some training
    images are held out."""
    classes: Annotated[list[Name], Field(min_length=1)] | None = None
    """The names of the categories, in the order of the model's outputs. By default, the model keeps
    its own classes."""

    builder = "coterie.tasks.hub.detection:ObjectDetection"
    preprocessing_keys = frozenset({"classes"})

    @property
    def scores(self) -> tuple[str, ...]:
        return "map", "map_50"

    @property
    def needed_packages(self) -> dict[str, str]:
        own = dict.fromkeys(("PIL", "scipy", "pycocotools"), "training a detector")
        return super().needed_packages | own

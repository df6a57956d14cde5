"""The `task` section of a job that classifies a folder of images. No torch is imported."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field, model_validator

from coterie.config.data_names import Encoding
from coterie.config.fields import CallableRef, Flag, Positive, omitted_if_none
from coterie.config.precision import Precision
from coterie.config.task_section import PretrainedSpec
from coterie.config.use_spec import UseSpec
from coterie.errors import JobError

MAX_SIDE_PIXELS = 4096
CLASS, ANY = "CLASS", "ANY"  # the levels of a layout that are not the name of a folder
NAME = "NAME"  # the layout of files that are called like their class, with a number

Name = Annotated[str, Field(min_length=1)]
Side = Annotated[int, Field(strict=True, ge=1, le=MAX_SIDE_PIXELS)]
Finite = Annotated[float, Field(strict=True, allow_inf_nan=False)]


def check_layout(layout: str) -> None:
    """Raise JobError unless a layout names the classes."""
    if layout != NAME and CLASS not in layout.split("/"):
        raise JobError(f"The layout {layout} has no level {CLASS}. Write one such as ANY/CLASS.")


class ImagesSpec(PretrainedSpec):
    """Classification of images that their subfolders or a table label.

    >>> ImagesSpec(train="photos", classes=["cat", "dog"]).shape
    (3, 64, 64)
    """

    kind: Literal["images"] = "images"
    """Selects the classification of a folder of images."""
    train: Name
    """The folder of training images, relative to `root`."""
    test: Name | None = None
    """A folder of the same form on which the model is evaluated. By default, a part of `train` is
    held out."""
    layout: Name | None = None
    """The levels of folders in `train`, such as `ANY/CLASS` or `CLASS/images`. `CLASS` names the
    class, `ANY` is any folder, and another word selects that folder. The default is `CLASS`.
    `NAME` reads the class from file names such as `cat.12.jpg`."""
    test_layout: Name | None = None
    """The levels of folders in `test`, if they differ from `layout`."""
    label_column: Name | None = None
    """The column that holds the classes, if a table in `train` labels the images."""
    label_file: Name | None = None
    """That table, relative to `train`. It is needed only if several have the column."""
    encoding: Encoding | None = None
    """The encoding of that table, such as `gb18030`, if it is not in Unicode."""
    group_by: Name | None = None
    """Which images stay on one side of the split: `folders`, `none`, or a column of the table. By
    default, the data decides."""
    holdout: Annotated[float, Field(strict=True, gt=0, lt=1)] = 0.2
    """The fraction of each class that is held out if there is no `test`."""
    split: Literal["random", "distinct"] = "random"
    """Whether identical files stay on one side with `split_version` 1. With 2, they always do."""
    split_version: Literal[1, 2] | None = None
    """With 2, samples are held out by their content, and with 1 by their position. A new run uses 2
    by default, and a resumed run keeps its version."""
    classes: Annotated[list[Name], Field(min_length=2)]
    """The names of the classes, in the order of the model's outputs."""
    pretrained: Name | None = None
    """The Hub ID or folder of a transformers or timm model to fine-tune."""
    revision: Name | None = None
    """The branch, tag or commit of `pretrained` on the Hub. A run replaces it with the commit, or
    with the SHA-256 of a folder's weights, so that it always loads the same model."""
    freeze_batch_norm: Flag | None = None
    """Whether the batch normalisation of the `pretrained` model keeps its statistics. The result
    then does not depend on how agents divide a batch. It needs a lower learning rate."""
    model: CallableRef | None = None
    """A function that returns your own `torch.nn.Module`, with one output for each class. Without
    `model` and `pretrained`, a small convolutional network is trained."""
    size: Annotated[list[Side], Field(min_length=2, max_length=2)] = Field([64, 64])
    """The height and width to which each image is resized."""
    channels: Literal[1, 3] = 3
    """The number of channels of the model's input: 1 for greyscale, or 3 for RGB."""
    pixel_range: Annotated[list[Finite], Field(min_length=2, max_length=2)] | None = None
    """The values of black and white in greyscale images with more than 8 bits. The default is the
    range of 16 bits."""
    mean: list[Finite] = Field([0.5])
    """What is subtracted from the pixel values, which range from 0 to 1. Give one number, or one
    for each channel."""
    std: list[Positive] = Field([0.5])
    """What the pixel values are then divided by. Give one number, or one for each channel."""
    jitter: Annotated[float, Field(strict=True, ge=0, le=0.5)] = 0.1
    """The largest random shift and zoom of a training image, as a fraction of its size."""
    flip: Flag = False
    """Whether training images are mirrored left to right at random. This helps with most photos,
    but not with text or symbols."""
    use: UseSpec | None = None
    """Changes to how the trained model reads raw input. By default it reads images as in
    training."""
    precision: Precision = "auto"

    builder = "coterie.tasks.images:images_task"
    model_builder = "coterie.tasks.image_models:trained_model"
    optional_packages = ("PIL",)
    # Another split would evaluate on images that were trained on.
    preprocessing_keys = frozenset(
        {"classes", "size", "channels", "mean", "std", "split", "pixel_range"}
    )

    _serialize = omitted_if_none(
        *("split_version", "revision", "freeze_batch_norm", "pixel_range"),
        *("layout", "test_layout", "label_column", "label_file", "encoding", "group_by"),
    )

    @model_validator(mode="after")
    def _check_consistency(self) -> ImagesSpec:
        if self.model is not None and self.pretrained is not None:
            raise JobError("`model` and `pretrained` cannot both be set. Remove one of them.")
        if self.revision and self.pretrained is None:
            raise JobError("`revision` needs a `pretrained` model. Remove the key.")
        if self.freeze_batch_norm and self.pretrained is None:
            raise JobError("`freeze_batch_norm` needs a `pretrained` model. Remove the key.")
        if self.test is not None and self.holdout != ImagesSpec.model_fields["holdout"].default:
            raise JobError("Nothing is held out if `test` is set. Remove `holdout` or `test`.")
        for layout in filter(None, (self.layout, self.test_layout)):
            check_layout(layout)
        if self.label_column and self.layout:
            raise JobError("`label_column` and `layout` cannot both be set. Remove one of them.")
        if self.label_file and not self.label_column:
            raise JobError("`label_file` needs a `label_column`. Name the column of the classes.")
        if self.pixel_range and self.pixel_range[0] >= self.pixel_range[1]:
            raise JobError("`pixel_range` is empty. Give the lower value first.")
        if len(set(self.classes)) < len(self.classes):
            raise JobError("`classes` lists a name twice. List each subfolder once.")
        for key, values in (("mean", self.mean), ("std", self.std)):
            if len(values) not in (1, self.channels):
                raise JobError(
                    f"`{key}` has {len(values)} numbers, but `channels` is {self.channels}. Give "
                    "one number, or one for each channel."
                )
        return self

    @property
    def shape(self) -> tuple[int, int, int]:
        """The channels, height and width of the model's input."""
        return self.channels, self.size[0], self.size[1]

    @property
    def scores(self) -> tuple[str, ...]:
        return "accuracy", "balanced_accuracy", *["auroc"] * (len(self.classes) == 2)

    def describe(self) -> str:
        model = self.model.call if self.model else self.pretrained
        return f"trains {model or 'a small network'} on the images in {self.train}"

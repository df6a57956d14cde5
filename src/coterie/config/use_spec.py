"""The `task.use` section of a job file, which describes the inputs and outputs of the trained
model.
"""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field, PositiveInt, model_validator

from coterie.config.chat_options import TemplateOptions
from coterie.config.column_spec import Name
from coterie.config.fields import CallableRef, JobSection, omitted_if_none
from coterie.errors import JobError

ImageMode = Literal["RGB", "RGBA", "L", "LA", "P", "CMYK", "YCbCr", "HSV", "I", "I;16", "F"]


class UseSpec(JobSection):
    """How `predict`, `export` and `serve` use the trained model. The defaults come from the data.

    >>> UseSpec(transform="my_task:scale", columns=["age", "income"]).raw_content
    'numbers'
    """

    transform: CallableRef | None = None
    """A function that converts one raw sample into the model's input. The default is the
    `transform` of the test dataset."""
    tokenizer: str | None = None
    """The Hub ID or folder of a Hugging Face tokenizer. The default is the model's own
    tokenizer."""
    content: Literal["numbers", "text", "image", "record"] | None = None
    """What the transform receives: a tensor of numbers, a string, a PIL image, or a record, which
    is a dictionary of the `columns` with numbers, strings and `None` for empty cells."""
    image_mode: ImageMode | None = None
    """The PIL mode to which images are converted, such as `RGB`. The default is the mode of the
    data."""
    pooling: bool | None = None
    """Whether a sentence-transformers model returns sentence embeddings (`true`) or token
    embeddings (`false`). By default it returns both."""
    columns: list[str] | None = None
    """The input columns of a table, in order. The default is the columns of the data."""
    classes: list[str] | None = None
    """The class names, in the order of the model's outputs. The default is the classes of the
    data."""
    shape: list[int] | None = None
    """The shape of one input of the model, with -1 for a variable size. The default is the shape of
    the data."""
    raw: bool = False
    """Whether the outputs of the network are returned instead of a policy's actions or a language
    model's text. A model whose `collate` or `predict` changes its inputs then reads them in that
    changed form."""
    max_tokens: PositiveInt | None = None
    """The maximum number of tokens that a language model generates for a text. The default is 512
    with a chat template and 64 without one. An encoder-decoder has its own limit, or else 512."""
    chat_template: bool | None = None
    """Whether a language model gets a text as a user's message (`true`) or continues it (`false`).
    By default, it gets a message if its tokenizer has a chat template."""
    template_options: TemplateOptions | None = None
    """The options of a language model's chat template, such as `{enable_thinking: false}`. The
    defaults are those that the model was trained with."""
    separate_reasoning: bool = False
    """Whether a language model's reasoning is always kept out of its answer. By default, it stays
    in the text between its tags, unless a request has tools, a schema or a reasoning setting."""
    threshold: Annotated[float, Field(ge=0, le=1)] | None = None
    """The score above which a detected object, or one of several labels, is returned. The default
    is 0.5."""
    language: str | None = None
    """The code of the spoken language, such as `de`. By default, Whisper detects it."""
    flatten: bool | None = None
    """Whether a policy reads flattened observations (`true`), or has one input for each array of
    the environment's own (`false`). The default is `true` if Gymnasium can flatten them."""
    state: bool | None = None
    """Whether a recurrent policy reads one observation and its `state`, instead of the episode so
    far. An export does so unless `shape` gives the length of the episodes."""
    recommend: Name | None = None
    """The column of items in a table of ratings. The model then takes users, and returns the top
    items that they have not rated. If several columns could hold the users, `columns` names one."""
    top: PositiveInt | None = None
    """The number of items that `recommend` returns for each user. The default is 10."""

    _serialize = omitted_if_none("threshold", "language", "flatten", "state", "recommend", "top")

    @property
    def min_score(self) -> float:
        return 0.5 if self.threshold is None else self.threshold

    @model_validator(mode="after")
    def _check_single_way(self) -> UseSpec:
        if self.transform is not None and self.tokenizer is not None:
            raise JobError(
                "`transform` and `tokenizer` cannot both be set. Call the tokenizer inside the "
                "transform."
            )
        if self.transform is not None and self.raw_content is None:
            raise JobError(
                "`transform` needs `content`, which says what it receives. Set it to numbers, "
                "text, image or record."
            )
        if self.top and not self.recommend:
            raise JobError("`top` needs `recommend`, which names the column of items. Set both.")
        if self.content == "record" and (self.transform is None or not self.columns):
            raise JobError("`content: record` needs `transform` and `columns`. Set both.")
        return self

    @property
    def raw_content(self) -> Literal["numbers", "text", "image", "record"] | None:
        """The `content`, or "numbers" if only `columns` are given, or else None."""
        return "numbers" if self.content is None and self.columns is not None else self.content

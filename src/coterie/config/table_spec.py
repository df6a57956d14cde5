"""The `task` section for a table, which declares how each column becomes the model's input.

Nothing is fitted during a run. Every agent, guest and server therefore encodes a record in the same
way, whatever other records it has.
"""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import Field, model_validator

from coterie.config.column_spec import ColumnSpec, DecimalMark, Name, Number, check_unique
from coterie.config.data_names import DataNames, Encoding, listed
from coterie.config.fields import CallableRef, Flag, Positive, omitted_if_none
from coterie.config.forecast_spec import ForecastSpec
from coterie.config.precision import Precision
from coterie.config.task_section import PretrainedSpec
from coterie.errors import JobError


class TableSpec(PretrainedSpec):
    """Classification or regression on a table. `coterie train FILE --label COLUMN` writes this.

    >>> TableSpec(train="a.csv", label="rent", columns=[{"name": "area", "bins": [0, 9]}]).scores
    ('r2', 'negative_rmse')
    """

    kind: Literal["table"] = "table"
    """Selects a task that trains on a table."""
    train: DataNames
    """The training data: a file or pattern relative to `root`, a dataset on the Hub, or a list of
    these."""
    test: DataNames | None = None
    """The file on which the model is evaluated. By default a part of `train` is held out."""
    encoding: Encoding | None = None
    """The encoding of the files that are not in Unicode, such as `gb18030`. The command that writes
    the job detects it."""
    data_version: Literal[1, 2] | None = None
    """With 2, which commands write, a row that adds up the others is skipped in any language. With
    1, the default, it needs a label such as "Total", and otherwise only causes a warning."""
    missing: list[Name] | None = None
    """Further marks for a missing value in any column, such as `[unknown, -999]`."""
    holdout: Annotated[float, Field(strict=True, gt=0, lt=1)] = 0.2
    """The fraction of `train` that is held out if there is no `test`."""
    split: Literal["random", "distinct", "time", "group"] = "random"
    """How rows are held out. `distinct` keeps rows with equal inputs on one side, and `random` does
    so unless they are separate observations. `time` holds out the latest rows, and `group` holds
    out whole groups."""
    split_version: Literal[1, 2] | None = None
    """With 2, samples are held out by their content, and with 1 by their position. A new run uses 2
    by default, and a resumed run keeps its version."""
    split_column: Name | None = None
    """The column with each row's time or group. A time is a date or a number."""
    split_date_order: Literal["dmy", "mdy", "ymd"] | None = None
    """The order of day, month and year in `split_column`, if its dates are ambiguous."""
    label: Name
    """The column to predict. Rows in which it is missing are skipped with a warning."""
    classes: Annotated[list[Name], Field(min_length=2)] | None = None
    """The values of the label, in the order of the model's outputs. Without them, the label is a
    number."""
    label_missing: list[Name] | None = None
    """Further marks for a missing label."""
    label_unit: Name | None = None
    """The currency, percent sign or other unit that may accompany a numeric label."""
    label_decimal: DecimalMark | None = None
    """The decimal mark of a numeric label."""
    label_mean: Number = 0.0
    """The mean of a numeric label, which is added to the network's output."""
    label_std: Positive = 1.0
    """The standard deviation of a numeric label, by which the network's output is multiplied."""
    forecast: ForecastSpec | None = None
    """Predicts the label's next values from its past, instead of each row's label."""
    columns: Annotated[list[ColumnSpec], Field(min_length=1)]
    """The schema of the columns. Other columns of the file are ignored."""
    pretrained: Name | None = None
    """The Hub ID or folder of an encoder, such as BERT, that is fine-tuned on the text columns. By
    default, word embeddings are trained from scratch."""
    revision: Name | None = None
    """The branch, tag or commit of `pretrained` on the Hub. A run replaces it with the commit, or
    with the SHA-256 of a folder's weights, so that it always loads the same model."""
    pretrained_head: Flag | None = None
    """Whether the encoder gets its usual head from transformers instead of `model`. It then reads
    only one text column, and can be exported for `from_pretrained`."""
    model: CallableRef = CallableRef(call="coterie.tasks.tabular:network")
    """A function of `(num_inputs, num_outputs)` that returns a `torch.nn.Module`. The default is a
    multilayer perceptron with the arguments `width`, `depth` and `dropout`."""
    precision: Precision = "auto"

    builder = "coterie.tasks.building.table_task:load_table_task"
    model_builder = "coterie.tasks.building.table_task:trained_model"
    preprocessing_keys = frozenset(
        {"columns", "missing", "data_version", "forecast"}
        | {"label", "classes", "label_mean", "label_std", "label_missing"}
        | {"split", "split_column"}  # Another split would evaluate on rows that were trained on.
    )

    _serialize = omitted_if_none(
        "encoding",
        "data_version",
        "split_version",
        "missing",
        "label_missing",
        "revision",
        "pretrained_head",
        "forecast",
    )

    @property
    def scores(self) -> tuple[str, ...]:
        if self.forecast:  # The test period must neither select weights nor stop the run.
            return ()
        if not self.classes:
            return "r2", "negative_rmse"
        # A federated guest has no `train`, and shares only the scores that it has agreed to.
        has_auroc = len(self.classes) == 2 and bool(self.train)
        return "accuracy", "balanced_accuracy", *["auroc"] * has_auroc

    def describe(self) -> str:
        return f"trains {self.model.call} on {', '.join(listed(self.train))}"

    @property
    def inputs(self) -> list[ColumnSpec]:
        """The columns that are not ignored, each with all of its marks for missing values."""
        used = [column for column in self.columns if column.kind != "ignored"]
        if not (marks := self.missing):
            return used
        return [c.model_copy(update={"missing": [*marks, *(c.missing or ())]}) for c in used]

    @property
    def history_columns(self) -> list[ColumnSpec]:
        """The inputs and the label, which a forecast reads as a number of any size."""
        label = ColumnSpec(
            name=self.label,
            bins=[-1e38, 1e38],
            unit=self.label_unit,
            decimal=self.label_decimal,
            missing=self.missing_marks[self.label],
        )
        return [*self.inputs, label]

    @property
    def missing_marks(self) -> dict[str, list[str]]:
        """The declared marks for missing values of the inputs and the label."""
        label = [*(self.missing or ()), *(self.label_missing or ())]
        return {**{c.name: c.missing or [] for c in self.inputs}, self.label: label}

    @property
    def skips_sums(self) -> bool:
        """Whether a row that adds up the others is skipped, whatever its label."""
        return self.data_version == 2

    @property
    def has_text(self) -> bool:
        """Whether a column is read as text."""
        return any(column.kind == "text" for column in self.columns)

    @property
    def column_names(self) -> tuple[str, ...]:
        """The names of the input columns."""
        return tuple(column.name for column in self.inputs)

    @model_validator(mode="after")
    def _check_inputs(self) -> TableSpec:
        if not self.inputs:
            raise JobError("All `columns` are ignored. Give one of them another `type`.")
        if self.pretrained and not self.has_text:
            raise JobError("`pretrained` needs a column with `type: text`. Add one, or remove it.")
        if self.revision and self.pretrained is None:
            raise JobError("`revision` needs a `pretrained` model. Remove the key.")
        has_more = self.inputs[1:] or self.model != TableSpec.model_fields["model"].default
        if self.pretrained_head and (has_more or not self.pretrained):
            raise JobError(
                "`pretrained_head` needs `pretrained`, one input column and no `model`. Remove it."
            )
        if len({column.factors for column in self.inputs} - {None}) > 1:
            raise JobError("The columns have different `factors`. Give them the same number.")
        return self

    @model_validator(mode="after")
    def _check_forecast(self) -> TableSpec:
        if self.forecast is None:
            return self
        for key in ("test", "holdout", "split", "classes", "pretrained"):
            if getattr(self, key) != TableSpec.model_fields[key].default:
                raise JobError(f"`{key}` does not apply to a `forecast`. Remove it.")
        kinds = {self.forecast.time: "date", **dict.fromkeys(self.forecast.series, "category")}
        for name, kind in kinds.items() - {(each.name, each.kind) for each in self.inputs}:
            raise JobError(f"`forecast` reads {name}. List it in `columns` with `type: {kind}`.")
        return self

    @model_validator(mode="after")
    def _check_split(self) -> TableSpec:
        if (self.split in ("time", "group")) != bool(self.split_column):
            raise JobError(
                "A `split` by `time` or `group` goes with `split_column`. Set both or neither."
            )
        if self.split_column and self.test is not None:
            raise JobError(
                "Nothing is held out if `test` is set. Remove it, or `split` and `split_column`."
            )
        if self.split_column == self.label:
            raise JobError("The rows cannot be split by their label. Change `split_column`.")
        return self

    @model_validator(mode="after")
    def _check_names(self) -> TableSpec:
        check_unique([*self.column_names, self.label], "`columns` and `label`")
        check_unique(self.classes or (), "`classes`")
        if self.classes and (self.label_mean, self.label_std) != (0, 1):
            raise JobError("`label_mean` and `label_std` do not apply to `classes`. Remove them.")
        if self.test is not None and self.holdout != TableSpec.model_fields["holdout"].default:
            raise JobError("Nothing is held out if `test` is set. Remove `holdout` or `test`.")
        return self

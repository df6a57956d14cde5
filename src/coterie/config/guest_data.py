"""The data file of a guest. Its content never leaves the guest's machine."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field

from coterie.config.column_spec import Name
from coterie.config.data_names import Encoding
from coterie.config.fields import CallableRef, JobSection
from coterie.config.validation import validate
from coterie.config.yaml_io import read_mapping
from coterie.errors import JobError

TABLES = (".csv", ".tsv", ".txt", ".parquet")
DEFAULT_HOLDOUT = 0.2
_CALL = re.compile(r"[\w.]+:[A-Za-z_][\w.]*")


class GuestDataFile(JobSection):
    """The location and format of a guest's samples."""

    train: str | CallableRef
    """The training data: a CSV or Parquet file, a folder of such parts, a folder with one
    subfolder of images for each class, or a `module:function` that returns a dataset. For a
    language model, it is any file that `coterie finetune` reads."""
    test: str | CallableRef | None = None
    """The data to evaluate on, in any form that `train` accepts. By default a part of `train` is
    held out."""
    holdout: Annotated[float, Field(strict=True, ge=0, lt=1)] = DEFAULT_HOLDOUT
    """The fraction of `train` that is held out if there is no `test`. By default, a language model
    holds out at most 200 records. With record-level privacy, there is no such limit, and the
    fraction is approximate."""
    columns: dict[str, str] = Field(default_factory=dict)
    """A mapping from the federation's column names to yours, for the columns whose names differ.
    For a language model, it names the parts of a record, such as `{prompt: ticket}`."""
    keep: list[str] = Field(default_factory=list)
    """For a language model, the conditions that a response must meet, such as `rating>=4`."""
    ignore: list[str] = Field(default_factory=list)
    """For a language model, the fields that have no meaning for training."""
    values: dict[str, dict[str, Name | None]] = Field(default_factory=dict)
    """For each of the federation's columns, a mapping from your values to the federation's, such as
    `{diagnosis: {M: malignant}}`. `null` marks a value as missing. Unless the task is of the kind
    `table`, only the classes of the label can be mapped."""
    decimal: Literal[".", ","] | None = None
    """The decimal mark of your CSV files. It is needed if they have ambiguous numbers such as
    `1,250`."""
    encoding: Encoding | None = None
    """The encoding of your CSV files if they are not in Unicode. By default it is detected."""
    transform: CallableRef | None = None
    """A function that converts one row or image into the model's input. The default is the job's
    `task.use.transform`."""
    max_epsilon: Annotated[float, Field(strict=True, ge=0.01, le=1000)] | None = None
    """The limit on the total epsilon of all runs on this data. If it is set, you cannot join a
    federation without record-level privacy. By default the limit is the budget of the federation
    that you join."""
    delta: Annotated[float, Field(strict=True, ge=1e-12, le=0.01)] = 1e-5
    """The delta at which `max_epsilon` holds, and at which `coterie privacy` reports the total."""
    dataset: str | None = None
    """A name for these records. Data files with the same name share one total epsilon, so set it
    if different files or functions contain the same records."""
    key: str | None = None
    """The path of your guest key file."""
    root: str = "."
    """The folder in which paths and modules are looked up, relative to this file."""

    def source(self, given: str | CallableRef) -> Path | CallableRef:
        """Resolve `train` or `test` to a file, folder or function, or raise JobError."""
        if isinstance(given, CallableRef):
            return given
        path = Path(self.root) / Path(given).expanduser()
        if path.is_dir() or path.is_file():
            return path
        if _CALL.fullmatch(given):
            return CallableRef(call=given)
        raise JobError(
            f"Guest data must be a file, a folder, or module:function. {path} does not exist. "
            "Check the path."
        )


def load_guest_data(argument: str) -> GuestDataFile:
    """Load the argument of `--data`, which is a YAML data file or a value for its `train`.

    >>> load_guest_data("my_data:samples").train
    'my_data:samples'
    """
    path = Path(argument)
    is_yaml = path.suffix.lower() in (".yaml", ".yml")
    values = read_mapping(path, "data") if is_yaml else {"train": argument}
    folder = path.parent if is_yaml else Path()
    values["root"] = str((folder / str(values.get("root") or ".")).resolve())
    data = validate(GuestDataFile, values, argument, "the data file", "correct it")
    for given in (data.train, data.test or data.train):
        data.source(given)
    return data

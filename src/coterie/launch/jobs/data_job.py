"""Writes the job file for `coterie train DATA`, where DATA is a table or a folder of images."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coterie.errors import JobError
from coterie.launch.display.output import WriteOutput
from coterie.launch.jobs.job_file import job_name, write_numbered_job
from coterie.machine.console.shell_commands import shell_words

if TYPE_CHECKING:
    from coterie.data.files.sources import DataSource
    from coterie.launch.start.starting_point import StartingPoint

TABLE_SUFFIXES = (
    *(".csv", ".tsv", ".parquet", ".xlsx", ".jsonl"),
    *(".gz", ".bz2", ".xz", ".zst", ".zip"),
)
UNSUPPORTED_SUFFIXES = (".xls", ".ods")  # These are never job files.
TABLE_OPTIONS = (
    *("label", "ignore", "categorical", "objective", "missing", "date_order", "encoding"),
    *("split_by_time", "split_by_group", "forecast", "series", "known", "gaps"),
)
INHERITED_OPTIONS = (
    *("model", "ignore", "categorical", "objective"),
    *("missing", "date_order", "forecast"),
)
IMAGE_OPTIONS = ("label", "encoding", "split_by_group")  # for a table that lies among the images


class Objective(StrEnum):
    CLASSIFICATION = "classification"
    REGRESSION = "regression"


class GapMeaning(StrEnum):
    ZERO = "zero"
    UNKNOWN = "unknown"


class DateOrder(StrEnum):
    DMY = "dmy"
    MDY = "mdy"
    YMD = "ymd"


@dataclass(frozen=True)
class DataSettings:
    """How to read data that is given instead of a job file. The commands declare the options."""

    label: str = ""
    ignore: list[str] | None = None
    categorical: list[str] | None = None
    objective: Objective | None = None
    missing: list[str] | None = None
    date_order: DateOrder | None = None
    encoding: str = ""
    model: str = ""
    validation: str = ""
    split_by_time: str = ""
    split_by_group: str = ""
    forecast: int | None = None
    series: list[str] | None = None
    known: list[str] | None = None
    gaps: GapMeaning | None = None

    def is_data(self, source: DataSource) -> bool:
        """Check whether the arguments name data. Raise JobError for an option that does not fit."""
        from coterie.config.data_names import is_on_hub, split_part
        from coterie.data.files.table_folder import is_image_folder

        found = {
            name: is_on_hub(name) or self._is_data(Path(split_part(name)[0]))
            for name in source.names
        }
        others = [n for n, is_data in found.items() if not is_data or is_image_folder(Path(n))]
        if others and len(source.names) > 1:
            raise JobError(
                f"Only tables can be combined, and {others[0]} is not one. Name one job file, one "
                "folder of images, or several tables."
            )
        return all(found.values())

    def _is_data(self, path: Path) -> bool:
        from coterie.data.files.table_folder import is_table_folder

        is_yaml = path.suffix.lower() in (".yaml", ".yml")
        # A job file may have any name, so a .txt file is a table only if a label is named.
        has_table_name = path.suffix.lower() in (*TABLE_SUFFIXES, *UNSUPPORTED_SUFFIXES)
        is_file_table = has_table_name or (bool(self.label) and not is_yaml)
        is_table = is_table_folder(path) if path.is_dir() else is_file_table
        pattern = f", or name the tables with a pattern such as '{path.as_posix()}/*.parquet'"
        if is_yaml and self.encoding:
            raise JobError(
                f"{path} is a job file, to which --encoding does not apply. For its table, pass "
                f"--set task.encoding={self.encoding} instead."
            )
        for name in () if is_table else TABLE_OPTIONS:
            if getattr(self, name) and not (name in IMAGE_OPTIONS and _has_images(path)):
                raise JobError(
                    f"--{name.replace('_', '-')} applies only to tables, and {path} is not one. "
                    f"Remove it{pattern if path.is_dir() else ''}."
                )
        if self.model and not is_table and not path.is_dir():
            raise JobError(
                f"--model applies only to a table or a folder of images, and {path} is neither. "
                "Check the path, or remove the option."
            )
        if self.validation and not is_table and not path.is_dir():
            raise JobError(f"--validation applies only to data. Name the file in {path} instead.")
        return is_table or path.is_dir()

    @property
    def has_pretrained_model(self) -> bool:
        """Whether `--model` is given, and is certainly not the user's own `module:function`."""
        return bool(self.model) and ":" not in self.model

    def like_run(self, start: StartingPoint) -> DataSettings:
        """Return the settings that read data as a run has. Refuse those that would differ."""
        from coterie.config.table_spec import TableSpec
        from coterie.data.features.column_cells import spelling

        job = start.job
        spec = job.task if job and isinstance(job.task, TableSpec) else None
        if spec and spec.forecast:
            raise JobError(f"A forecast starts from {start.folder} only with that run's job file.")
        given = [name for name in INHERITED_OPTIONS if getattr(self, name)]
        if spec and self.label and spelling(self.label) != spelling(spec.label):
            given.append("label")
        if given:
            raise JobError(
                f"With --from, the model and its inputs are those of {start.folder}. Remove "
                f"--{given[0].replace('_', '-')}."
            )
        if spec is None:
            return self
        orders = {column.order for column in spec.columns}
        return replace(
            self,
            label=spec.label,
            objective=Objective.CLASSIFICATION if spec.classes else Objective.REGRESSION,
            missing=spec.missing,
            date_order=next((each for each in DateOrder if each.value in orders), None),
        )

    def job_values(
        self,
        data: DataSource,
        root: Path,
        overrides: Sequence[str] = (),
        parent: object = None,
    ) -> tuple[dict[str, Any], list[str]]:
        """Return the keys of a job in the folder `root` for this data, and lines to show.

        `parent` is the `task` section of the run from which the job starts.
        """
        if data.is_image_folder():
            from coterie.launch.jobs.image_job import image_job, reading_keys

            validation = Path(self.validation) if self.validation else None
            given = reading_keys(overrides, self.label, self.split_by_group, self.encoding)
            return image_job(data.path, self.model, root, validation, given=given)
        from coterie.config.table_spec import TableSpec
        from coterie.data.features.table_fitting import SchemaOptions
        from coterie.data.series.fitting import ForecastOptions
        from coterie.launch.jobs.held_out import HeldOutOptions
        from coterie.launch.jobs.table_job import forecast_job, table_job

        is_classification = None if self.objective is None else self.objective == "classification"
        order = self.date_order and self.date_order.value
        finds_ids = not any(
            each.strip().startswith(("federation", "privacy")) for each in overrides
        )
        schema = SchemaOptions(order, self.model, self.encoding, self.missing or (), finds_ids)
        inherited = parent.inputs if isinstance(parent, TableSpec) else ()
        schema = replace(schema, categorical=self.categorical or (), inherited=inherited)
        if self.forecast:
            if is_classification or self.model or self.validation or self.split_by_group:
                raise JobError(
                    "A forecast predicts a number, and holds out the latest dates. Use it without "
                    "--objective classification, --model, --validation and --split-by-group."
                )
            gaps = self.gaps and self.gaps.value
            forecast = ForecastOptions(
                self.forecast, self.split_by_time, self.series or (), self.known or (), gaps
            )
            return forecast_job(data, root, self.label, self.ignore or (), forecast, schema)
        if self.series or self.known or self.gaps:
            raise JobError(
                "--gaps, --series and --known describe a forecast. Add --forecast HORIZON."
            )
        held_out = HeldOutOptions(self.validation, self.split_by_time, self.split_by_group)
        return table_job(
            data, root, self.label, self.ignore or (), is_classification, schema, held_out
        )


def _has_images(path: Path) -> bool:
    from coterie.data.samples.images import IMAGES, visible_files

    return path.is_dir() and any(file.suffix.lower() in IMAGES for file in visible_files(path))


def write_data_job(
    data: DataSource,
    settings: DataSettings,
    overrides: Sequence[str],
    write_output: WriteOutput,
    start: StartingPoint | None = None,
) -> Path:
    """Write a job file for the data into the working directory, and return its path."""
    if start is None:
        values, lines = settings.job_values(data, Path(), overrides)
    else:
        from coterie.launch.jobs.inherited_job import inherited_job

        parent_task = start.job and start.job.task
        own, _ = settings.like_run(start).job_values(data, Path(), overrides, parent_task)
        values, lines = inherited_job(own, start)
    path = write_numbered_job({"name": job_name(data), **values}, overrides)
    advice = f"To change it, edit the file and run: coterie train {shell_words(path)}"
    write_output(None, [*lines, f"The job is in {path}. {advice}"])
    return path

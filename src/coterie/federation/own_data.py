"""Loading of a guest's own samples, which are checked before any training."""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from coterie.config.fields import CallableRef
from coterie.config.guest_data import TABLES, GuestDataFile
from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.table_spec import TableSpec
from coterie.config.task_specs import TaskSpec
from coterie.config.validation import validate
from coterie.data.features.table_encoding import known_values, map_cells, map_values
from coterie.data.files.sources import DataSource, choose_encoding
from coterie.data.files.table_folder import is_image_folder
from coterie.data.pretrained.base_model import PINNED
from coterie.data.samples.datasets import (
    ImageFiles,
    class_number,
    find_images,
    pixels,
    read_adjusted_table,
)
from coterie.data.samples.image_folder import LabelledImage, image_name, sample_ranges
from coterie.data.samples.image_groups import many_groups
from coterie.data.samples.images import DEEP_MODES, ImageTransform
from coterie.data.samples.pixel_range import require_full_range
from coterie.data.samples.sample_files import warn
from coterie.data.tables.csv_table import CsvTable
from coterie.data.tables.records import read_records
from coterie.errors import JobError, quoted
from coterie.federation.chats import FederatedChats, read_chat_records
from coterie.federation.owner import on_data
from coterie.federation.split_history import SplitHistory
from coterie.federation.splits import GuestData, hold_out, splits_by_record, with_own_test
from coterie.federation.terms import Terms
from coterie.llm.training_data.validation_split import MAX_VALIDATION_RECORDS
from coterie.machine.dependencies.torch_modules import eval_mode
from coterie.runs.log.event_text import join_some
from coterie.serving.inputs.raw_tables import Transform, transform_of, transform_rows, transformed
from coterie.tasks.base import NamedTask
from coterie.tasks.building.kinds import from_spec_on
from coterie.tasks.building.references import instantiate, resolve_function
from coterie.tasks.building.table_task import read_dataset
from coterie.tasks.datasets.data_signature import DATATYPES, describe_data
from coterie.tasks.datasets.samples import MapStyle, resolve_dataset

MAPPING_REMEDY = (
    "Ask the owner to declare your values, or pass --data a YAML file that names your table under "
    "`train` and maps them under `values`, as in `values: {COLUMN: {YOURS: THEIRS}}`. Map a value "
    "to null to make it missing."
)
CHAT_REMEDY = "A guest sets `columns`, `keep` and `ignore` in a YAML file that it passes to --data."


@dataclass(frozen=True)
class OwnData:
    """Reads the samples that a guest's data file names, in the form that the terms require."""

    file: GuestDataFile
    terms: Terms
    job: Job

    def load(self, history: SplitHistory | None = None) -> GuestData:
        """Return the training data and the held-out data, which `history` has not trained on."""
        history = history or SplitHistory()
        train = self._read(self.file.train)
        if self.file.test is not None:
            return with_own_test(train, self._read(self.file.test), self.job, history)
        fraction = self.file.holdout
        # If the fraction depended on the number of records, a new record could move another.
        is_fixed = "holdout" in self.file.model_fields_set or splits_by_record(self.job)
        if not is_fixed and isinstance(self.job.task, LanguageModelSpec):
            fraction = min(fraction, MAX_VALIDATION_RECORDS / len(train))
        source = self.file.source(self.file.train)
        place = Path(source.call) if isinstance(source, CallableRef) else source
        return hold_out(train, fraction, self.job, lambda text: warn(place, [text]), history)

    def task_on(self, train: MapStyle, test: MapStyle) -> NamedTask:
        """Build the federation's task on the guest's samples."""
        job = self.job
        assert job.task is not None
        if isinstance(job.task, LanguageModelSpec):
            return FederatedChats(job.name, job.task, job.root, self.terms.signature, train, test)
        return from_spec_on(job.name, job.task, job.root, train, test)

    def check(self, task: NamedTask, model: nn.Module, data: GuestData) -> None:
        """Raise JobError unless names and shapes agree, and every sample has a finite loss."""
        if isinstance(task, FederatedChats):  # Tokenizing has checked the records.
            return
        for part in (on_data(task, samples) for samples in data if samples is not None):
            self._check_signature(part)
            with eval_mode(model):
                for start in range(0, part.num_train, self.job.batch):
                    _check_loss(part, model, range(part.num_train)[start : start + self.job.batch])

    def _read(self, given: str | CallableRef) -> MapStyle:
        source = self.file.source(given)
        self._check_mappings(source)
        if isinstance(self.job.task, LanguageModelSpec):
            return self._read_chats(source, self.job.task)
        if self.file.keep or self.file.ignore:
            raise JobError("`keep` and `ignore` apply only to language models. Remove them.")
        if isinstance(source, Path) and source.is_file() and source.suffix.lower() not in TABLES:
            raise JobError(f"This federation reads CSV or Parquet. Save {source.name} as CSV.")
        if isinstance(self.job.task, TableSpec):
            return self._read_records(source, self.job.task)
        if isinstance(source, CallableRef):
            dataset = resolve_dataset(source.call, instantiate(source, self.file.root))
            samples: MapStyle = transformed(dataset, self._named_transform())
            return samples
        if len(self.terms.signature.inputs) != 1:
            raise _needs_python(source, "a model with a single input, whose shape the owner knows")
        if self._is_declared and isinstance(self.job.task, TaskSpec) and not self.terms.target:
            raise _needs_python(source, "`task.use.classes`, or a task of the kind `table`")
        return self._read_images(source) if is_image_folder(source) else self._read_table(source)

    @property
    def _label(self) -> str:
        assert self.job.federation is not None
        task = self.job.task
        return task.label if isinstance(task, TableSpec) else self.job.federation.label

    @property
    def _is_declared(self) -> bool:
        """Whether the owner may lack data, so that only its job file describes the inputs."""
        return self.job.federation is not None and self.job.federation.scored_by == "guests"

    def _check_mappings(self, source: Path | CallableRef) -> None:
        """Refuse `values` that would have no effect."""
        if isinstance(task := self.job.task, TableSpec):
            names = [task.label, *task.column_names]
        else:
            names = (
                [self._label] if isinstance(source, Path) and self.terms.signature.classes else []
            )
        if unknown := self.file.values.keys() - set(names):
            possible = join_some(names, ", ") or "no column of this data"
            raise JobError(
                f"`values` has the key {min(unknown)}, but values can be mapped for {possible}. "
                "Remove the key, or use the federation's name for the column."
            )

    def _own_names(self, columns: Sequence[str]) -> list[str]:
        """Return the guest's names for the federation's columns, followed by that of the label."""
        names = [*columns, self._label]
        if unknown := self.file.columns.keys() - set(names):
            raise JobError(
                f"`columns` has the key {min(unknown)}, which is not a column of the federation. "
                f"Map the federation's names, such as {names[-1]}, to yours: THEIR NAME: YOUR NAME."
            )
        return [self.file.columns.get(name, name) for name in names]

    def _read_chats(self, source: Path | CallableRef, spec: LanguageModelSpec) -> MapStyle:
        file = self.file
        if not isinstance(source, Path) or file.transform:
            raise JobError(
                "This federation fine-tunes a language model. Name a file of conversations, such "
                "as chats.jsonl, without a `transform`."
            )
        if not PINNED.fullmatch(spec.revision or ""):  # It could be a private model of this guest.
            raise JobError("The federation's terms do not identify its base model. Do not join it.")
        own = file.model_dump(include={"columns", "keep", "ignore"})
        own["encoding"] = self._decoded(source).encoding or None
        keys = spec.model_dump() | own
        spec = validate(LanguageModelSpec, keys, "Your data file", "the data file", "correct it")
        try:
            records = read_chat_records(str(source), spec, self.job.root, self.terms.signature)
        except JobError as error:  # The reader's advice may name options of `finetune`.
            raise JobError(f"{error} {CHAT_REMEDY}" if " --" in str(error) else error) from None
        # Otherwise the number of records would tell the owner how many exceed `max_length`.
        return records if self.job.privacy else [*filter(None, records)]

    def _read_records(self, source: Path | CallableRef, spec: TableSpec) -> MapStyle:
        if not isinstance(source, Path) or is_image_folder(source) or self.file.transform:
            raise JobError(
                "This federation encodes the columns of a table itself. Name a CSV or Parquet "
                "file, without a `transform`."
            )
        own_names = self._own_names(spec.column_names)
        values = self.file.values
        known = [
            *known_values(spec.columns, spec.classes),
            *(v for m in values.values() for v in m),
        ]
        data = self._decoded(source, spec.skips_sums)

        def read() -> CsvTable:
            table = read_records(data, own_names, known).by_record(self.file.decimal or "")
            return map_values(replace(table, names=(*spec.column_names, spec.label)), values)

        return read_dataset(source, spec, read=read, remedy=MAPPING_REMEDY)

    def _decoded(self, path: Path, skips_sums: bool = False) -> DataSource:
        encoding, notes = choose_encoding([path], self.file.encoding)
        if notes:
            warn(
                path, [f"It is read as {encoding}. To change that, set `encoding` in a data file."]
            )
        return DataSource.of(path).read_as(encoding, skips_sums)

    def _adjust(self, table: CsvTable) -> CsvTable:
        """Apply the guest's settings to the table of a task with its own model inputs."""
        table = replace(table, decimal=self.file.decimal or "")
        if self.job.privacy is not None and self.job.privacy.protects_records:
            table = table.by_record()
        values = self.file.values.items()
        return map_values(table, {self.file.columns.get(name, name): each for name, each in values})

    def _read_table(self, path: Path) -> MapStyle:
        signature = self.terms.signature
        use = getattr(self.job.task, "use", None)
        if not signature.columns:
            raise _needs_python(path, "column names in the job's `task.use`")
        if use is not None and use.content == "record":
            raise _needs_python(path, "a task of the kind `table`, or one that reads only numbers")
        *columns, label = self._own_names(signature.columns)
        own_label = label if self.terms.target else None
        (spec,) = signature.inputs
        dtype = {name: dtype for dtype, name in DATATYPES.items()}.get(spec.datatype)
        transform = self._transform()
        raw_dtype = dtype if dtype is not None and transform is None else torch.float32
        data = self._decoded(path)
        table = read_adjusted_table(
            data, columns, own_label, signature.classes, raw_dtype, self._adjust
        )
        inputs, *labels = table.tensors
        if transform is not None:
            inputs = transform_rows(inputs, transform)
        if inputs[0].numel() == math.prod(spec.shape):
            inputs = inputs.reshape(-1, *spec.shape)
        inputs = inputs.to(dtype or inputs.dtype)
        return TensorDataset(inputs, *(self._as_targets(each, path) for each in labels))

    def _read_images(self, folder: Path) -> MapStyle:
        signature = self.terms.signature
        paths = find_images(folder)
        targets = None
        transform = self._transform()
        shape = signature.inputs[0].shape
        if transform is None and (len(shape) != 3 or shape[0] not in (1, 3)):
            raise _needs_python(folder, "an image model or `task.use.transform`")
        if self.terms.target is not None:
            if not signature.classes:
                raise _needs_python(folder, "class names in the job's `task.use`")
            own_names = [path.relative_to(folder).parts[0] for path in paths]
            names = map_cells(own_names, self.file.values.get(self._label, {}))
            place = f"the folders of {folder}"
            numbers = {n: class_number(n, signature.classes, place) for n in dict.fromkeys(names)}
            targets = self._as_targets(torch.tensor([numbers[name] for name in names]), folder)
        if transform is not None:
            use = getattr(self.job.task, "use", None)
            modes = (use.image_mode,) if use and use.image_mode else DEEP_MODES
            transform = ImageTransform(transform, modes, shape)
        images = [_with_folders(path, folder) for path in paths]
        if transform is None:
            remedy = "Save them with 8 bits, or scale them in a `transform`."
            require_full_range(sample_ranges(images), folder, remedy)
        groups = many_groups(images) if targets is not None else None
        transform = transform or functools.partial(pixels, shape=shape)
        return ImageFiles(paths, targets, transform, groups.names if groups else ())

    def _named_transform(self) -> Transform | None:
        if self.file.transform is not None:
            return resolve_function(self.file.transform, self.file.root)
        return transform_of(self.job)

    def _transform(self) -> Transform | None:
        if (transform := self._named_transform()) is not None:
            return transform
        if self.terms.signature.content:
            raise JobError(
                "The owner's samples pass through a transform that `task.use` does not name. Ask "
                "the owner for it, and set `transform` in your data file."
            )
        return None

    def _as_targets(self, labels: Tensor, path: Path) -> Tensor:
        target = self.terms.target
        assert target is not None
        if math.prod(target.shape) != 1:
            raise _needs_python(path, "a task with one label per sample")
        if target.is_integer and len(wrong := labels[labels != labels.long()]):
            raise JobError(
                f"{path}: The label {wrong[0]:g} is not a whole number. Correct the labels."
            )
        return (labels.long() if target.is_integer else labels.float()).view(-1, *target.shape)

    def _check_signature(self, task: NamedTask) -> None:
        """Refuse classes or columns in another order, which would silently train a wrong model."""
        own = describe_data(task)
        known = self.terms.signature
        undeclared = {
            "classes": own.classes and not known.classes,
            "columns": own.columns and not known.columns,
            "transform": own.content and not (known.content or transform_of(self.job)),
        }
        for key in undeclared if self._is_declared else ():
            # Nobody could notice that guests differ. Files are read as the terms declare.
            if undeclared[key] and isinstance(self.file.source(self.file.train), CallableRef):
                raise JobError(
                    f"Your dataset has its own {key}, which the other guests and the users of the "
                    f"model must share. Ask the federation's owner to declare `task.use.{key}`."
                )
        for key in ("classes", "columns"):
            expected, found = getattr(known, key), getattr(own, key)
            if expected and found and expected != found:
                raise JobError(
                    f"Your dataset has the {key} {join_some(found, ', ')}, but the federation has "
                    f"{join_some(expected, ', ')}. Use the same {key} in the same order."
                )


def _check_loss(task: NamedTask, model: nn.Module, indices: Sequence[int]) -> None:
    try:
        loss = task.loss(model, task.fetch(indices))
        found = "" if loss.isfinite() else f"the loss is {loss.item()}"
    except JobError:
        raise
    except Exception as error:
        found = quoted(error).rstrip(".")
    if found:
        raise JobError(
            f"Your samples do not fit the federation's model and loss: {found}. Check their "
            "shapes and labels, and look for missing values."
        )


def _with_folders(path: Path, folder: Path) -> LabelledImage:
    name = image_name(path, folder)
    label, *others = name.split("/")
    return LabelledImage(path, name, label, (*others[:-1],))


def _needs_python(path: Path, expected: str) -> JobError:
    return JobError(
        f"Reading {path} requires {expected}. Ask the federation's owner, or name a function that "
        "returns your dataset: --data my_data:samples"
    )

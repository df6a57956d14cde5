"""Reads the records of a post-training job, and holds some of them out."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Generic, TypeVar

from coterie.config.language_model import LanguageModelSpec
from coterie.data.files.data_file import DataFile
from coterie.data.files.sources import DataSource, files_of, reading
from coterie.errors import JobError
from coterie.llm.training_data.chat_forms import field_name
from coterie.llm.training_data.chat_marks import Marks
from coterie.llm.training_data.chat_messages import fields_of
from coterie.llm.training_data.chat_records import Forms, Records, read_records
from coterie.llm.training_data.chat_tokens import naming_place
from coterie.llm.training_data.chats import note_places
from coterie.llm.training_data.validation_split import held_out_records

Item = TypeVar("Item")


@dataclass
class RecordReader(Generic[Item]):
    """Turns each record into an item, and collects the warnings about the files."""

    spec: LanguageModelSpec
    root: str | Path
    forms: Forms  # by which the header of a table is found
    notes: list[str] = field(default_factory=list)

    def read(
        self, names: str | list[str], parse: Callable[[str, Any], Item], is_training: bool
    ) -> list[tuple[DataFile, list[Item]]]:
        """Parse the records that meet the job's `keep`, given their places."""
        files = files_of(DataSource.of(names, self.root).read_as(self.spec.encoding))
        return [(file, self._read_file(file, parse, is_training)) for file in files]

    def _read_file(
        self, file: DataFile, parse: Callable[[str, Any], Item], is_training: bool
    ) -> list[Item]:
        marks = Marks(self.spec.chat_options)
        items = []
        excluded = []
        with reading(file):
            records, notes = read_records(file, self.forms)
            for place, record in records:
                with naming_place(place):
                    if not marks.allows_record(fields_of(record), has_responses=False):
                        excluded.append(place)
            if marks.missing and is_training:
                raise JobError(
                    f"--keep names the field `{min(marks.missing)}`, which no record has. Correct "
                    "the name."
                )
            if is_training:
                self._check_columns(records)
            skipped = set() if marks.missing else set(excluded)
            for place, record in records:
                if place not in skipped:
                    with naming_place(place):
                        items.append(parse(place, record))
        text = f"Skipped the records that --keep excludes ({len(skipped):,} in all)"
        self.note(file, [*notes, *note_places(text, excluded if skipped else [])])
        return items

    def _check_columns(self, records: Records) -> None:
        present = {name for _, record in records for name in fields_of(record)}
        for name in map(field_name, self.spec.columns.values()):
            if present.isdisjoint((name, name.partition(".")[0])):
                raise JobError(
                    f"--columns names the field `{name}`, which no record has. Correct the name."
                )

    def note(self, file: DataFile, notes: Sequence[str]) -> None:
        """Add warnings about a file."""
        self.notes += [f"{file}: {note}" for note in notes]

    @property
    def validation_files(self) -> str | list[str] | None:
        """The files of held-out records, unless those are a fraction of the training data."""
        return given if isinstance(given := self.spec.validation, str | list) else None

    def split(
        self, train: list[Any], held_out: list[Any], key: Callable[[Any], Hashable]
    ) -> tuple[list[Any], list[Any]]:
        """Return the items for training and validation. Those with equal keys stay together."""
        if not train or (self.validation_files and not held_out):
            raise JobError(" ".join(["No record is left to train or evaluate on.", *self.notes]))
        keys = [*map(key, train)]
        fraction = self.spec.validation
        if isinstance(fraction, str | list):
            if num := sum(map({*keys}.__contains__, map(key, held_out))):
                self.notes.append(
                    f"{num:,} of {len(held_out):,} validation prompts are also trained on, so the "
                    "evaluation is too optimistic. Remove them from one of the files."
                )
            return train, held_out
        if fraction == 0 or len({*keys}) == 1:
            self.notes.append("Nothing is held out, so the evaluation uses training data.")
            return train, [train[n] for n in sorted(held_out_records(range(len(train)), None))]
        chosen = held_out_records(keys, fraction)
        kept = [item for number, item in enumerate(train) if number not in chosen]
        return kept, [train[number] for number in sorted(chosen)]

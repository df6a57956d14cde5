"""Reads the records of a post-training job, and holds some of them out."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import compress
from pathlib import Path
from typing import Any, TypeVar

from coterie.config.chat_options import ChatOptions, Condition
from coterie.config.language_model import LanguageModelSpec
from coterie.config.support import unsupported
from coterie.data.files.data_file import DataFile
from coterie.data.files.sources import DataSource, files_of, reading
from coterie.data.samples.held_out import Samples, note_left_out, note_overlap, unseen
from coterie.errors import JobError
from coterie.llm.chat.chat_template import NO_VISION
from coterie.llm.training_data.chat_forms import field_name, is_filled
from coterie.llm.training_data.chat_marks import IN_MESSAGE
from coterie.llm.training_data.chat_messages import fields_of
from coterie.llm.training_data.chat_records import Forms
from coterie.llm.training_data.image_records import IMAGE_FIELDS
from coterie.llm.training_data.record_parser import RecordParser, note_places, parse_file
from coterie.llm.training_data.validation_split import (
    NOTHING_HELD_OUT_NOTE,
    held_out_records,
    split_records,
)

Item = TypeVar("Item")
Parse = Callable[[str, Any, ChatOptions], Item]  # gets a record and its place
Files = list[tuple[DataFile, list[Item]]]

UNUSED = "These fields are not used for training"


class _ItemParser[Item](RecordParser):
    def __init__(self, parse: Parse[Item], has_vision: bool, options: ChatOptions) -> None:
        super().__init__(options)
        self._parse = parse
        self._image_fields = [
            n for n in IMAGE_FIELDS if has_vision and not self.marks.is_ignored(n)
        ]
        self.items: list[Item] = []

    def absent_columns(self) -> list[str]:
        return self.absent(self.options.columns.values())

    def add(self, place: str, record: Any) -> None:
        fields = fields_of(record)
        if not self.marks.allows_record(fields, has_responses=False):
            self.excluded.append(place)
            return
        if any(is_filled(fields.get(name)) for name in self._image_fields):
            raise JobError(unsupported("post-training/images"))
        try:
            self.items.append(self._parse(place, record, self.options))
        except JobError as error:
            if str(error) == NO_VISION:  # Another model would not help.
                raise JobError(unsupported("post-training/images")) from None
            raise

    def notes(self) -> list[str]:
        text = f"Skipped the records that --keep excludes ({len(self.excluded):,} in all)"
        return note_places(text, self.excluded)


@dataclass
class RecordReader[Item]:
    """Turns each record into an item, and collects the warnings about the files."""

    spec: LanguageModelSpec
    root: str | Path
    forms: Forms  # by which the header of a table is found
    has_vision: bool = False  # Otherwise, a record's `images` are a field like any other.
    evaluated: DataSource | None = None  # replaces the job's files, and is held out as a whole
    notes: list[str] = field(default_factory=list)
    _idle_paths: dict[str, None] = field(default_factory=dict)  # that no option names

    def read_all(self, parse: Parse[Item]) -> tuple[Files[Item], Files[Item]]:
        """Return the parsed training files and the parsed validation files."""
        if self.evaluated:
            return [], self.read(self.evaluated, parse, False)
        train = self.read(self.spec.train, parse, True)
        return train, self.read(names, parse, False) if (names := self.validation_files) else []

    def read(
        self, data: str | list[str] | DataSource, parse: Parse[Item], is_training: bool
    ) -> Files[Item]:
        """Parse the records that meet the job's `keep`."""
        options = self.spec.chat_options
        for condition in map(Condition.parse, options.keep):
            if field_name(condition.path).startswith(IN_MESSAGE):
                raise JobError(
                    f"--keep names `{condition.path}`, but with pairs, rewards or a teacher, it "
                    "selects whole records. Name a field of the records instead."
                )
        if not isinstance(data, DataSource):
            data = DataSource.of(data, self.root).read_as(self.spec.encoding)
        new_parser = partial(_ItemParser[Item], parse, self.has_vision)
        files = []
        for file in files_of(data):
            with reading(file):
                parser, notes = parse_file(file, self.forms, options, is_training, new_parser)
            marks = parser.marks
            self._idle_paths.update((path, None) for path in marks.unused if path not in marks.used)
            self.note(file, notes)
            files.append((file, parser.items))
        return files

    def unused_paths(self, names: Iterable[str]) -> list[str]:
        """Return the paths within these fields, except those that --keep or --ignore names."""
        starts = tuple({f"{name}." for name in names})
        return [path for path in self._idle_paths if f"{path}.".startswith(starts)]

    def note(self, file: DataFile, notes: Sequence[str]) -> None:
        """Add warnings about a file."""
        self.notes += [f"{file}: {note}" for note in notes]

    @property
    def validation_files(self) -> str | list[str] | None:
        """The files of held-out records, unless those are a fraction of the training data."""
        return given if isinstance(given := self.spec.validation, str | list) else None

    def split(
        self,
        train: list[Any],
        held_out: list[Any],
        inputs: Callable[[Any], bytes],
        tokens: Callable[[Any], Hashable],
    ) -> tuple[list[Any], list[Any]]:
        """Return the items for training and validation. Those with equal prompts stay together.

        `inputs` returns an item's prompt as it is written, and `tokens` as the model reads it.
        """
        if self.evaluated and held_out:
            return [], held_out
        if not train or (self.validation_files and not held_out):
            raise JobError(" ".join(["No record is left to train or evaluate on.", *self.notes]))
        samples = Samples.of(map(inputs, train))
        fraction = self.spec.validation
        if isinstance(fraction, str | list):
            is_scored = unseen(samples, Samples.of(map(inputs, held_out)))
            known = {*map(tokens, train)}  # Prompts that are written differently may read alike.
            # A user may name the training data itself, to see how well the model fits it.
            if {*map(inputs, held_out)} != {*map(inputs, train)}:
                is_scored &= [tokens(each) not in known for each in held_out]
            is_scored |= not self.spec.splits_by_content
            self.notes += note_left_out(is_scored, "prompts")
            if not (held_out := [*compress(held_out, is_scored)]):
                raise JobError(
                    "The model reads every validation prompt as one that it is trained on. Name a "
                    "file with other prompts, or raise --max-length."
                )
            self.notes += note_overlap([tokens(each) in known for each in held_out], "prompts")
            return train, held_out
        former_keys = None if self.spec.splits_by_content else [*map(tokens, train)]
        if not (is_held := split_records(samples, fraction, former_keys)).any():
            self.notes.append(NOTHING_HELD_OUT_NOTE)
            return train, [train[n] for n in sorted(held_out_records(range(len(train)), None))]
        return [*compress(train, ~is_held)], [*compress(train, is_held)]

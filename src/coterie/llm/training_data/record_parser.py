"""Reads a file of records with the checks that all objectives share.

Every record is used, is reported in a note, or causes an error that names its line.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any

from coterie.config.chat_options import ChatOptions, Condition
from coterie.data.files.data_file import DataFile
from coterie.errors import JobError
from coterie.llm.training_data.chat_forms import field_name
from coterie.llm.training_data.chat_marks import Marks, PairsFound
from coterie.llm.training_data.chat_messages import fields_of
from coterie.llm.training_data.chat_records import Forms, Records, read_records
from coterie.runs.log.event_text import join_some

MAX_LISTED_FIELDS = 40


class RecordParser(ABC):
    """Parses the records of one file, and accounts for everything that it leaves out."""

    def __init__(self, options: ChatOptions) -> None:
        self.options = options
        self.marks = Marks(options)
        self.excluded: list[str] = []
        self._names: set[str] = set()  # of the fields that some record has
        self._problems: dict[str, str] = {}

    @abstractmethod
    def add(self, place: str, record: Any) -> None:
        """Parse a record, or raise JobError."""

    @abstractmethod
    def notes(self) -> list[str]:
        """Return the warnings about the records."""

    def names_in(self, record: Any) -> Iterable[str]:
        """Return the names of a record's fields."""
        return fields_of(record)

    def joined(self, records: Records) -> Records:
        """Return the records to parse, each of which may stand for several rows of the file."""
        return records

    def add_all(self, records: Records) -> None:
        """Parse all records, so that one error can list every bad one."""
        for place, record in self.joined(records):
            try:
                self._names.update(self.names_in(record))
                self.add(place, record)
            except PairsFound as error:
                raise PairsFound(f"{place.capitalize()}: {error}") from None
            except JobError as error:
                self._problems[place] = str(error)
            except RecursionError:
                self._problems[place] = "The record is nested too deeply. Remove it."

    def absent(self, paths: Iterable[str]) -> list[str]:
        """Return the paths, such as `meta.id`, that start at a field which no record has."""
        names = map(field_name, paths)
        return [n for n in names if self._names.isdisjoint((n, n.partition(".")[0]))]

    def absent_columns(self) -> list[str]:
        """Return the user's own names for the parts of a record that no record has."""
        return [n for n in map(field_name, self.options.columns.values()) if n not in self._names]

    def check(self) -> None:
        """Raise JobError if records are invalid, or if an option names a field that is absent."""
        columns = self.absent_columns()
        if self._problems and not columns:
            first, *others = self._problems
            more = note_places("There are more bad records", others)
            raise JobError(" ".join([f"{first.capitalize()}: {self._problems[first]}", *more]))
        if missing := columns or self.marks.missing:
            option = "--columns" if columns else "--keep"
            raise JobError(
                f"{option} names the field `{min(missing)}`, which no record has. Correct the name."
            )

    def applicable_options(self) -> ChatOptions:
        """Return the options without the columns, or else the conditions, that the file lacks."""
        options = self.options
        if missing := self.absent_columns():
            columns = {r: n for r, n in options.columns.items() if field_name(n) not in missing}
            return replace(options, columns=columns)
        absent = self.marks.missing
        keep = [c for c in options.keep if field_name(Condition.parse(c).path) not in absent]
        return replace(options, keep=keep) if absent else options


def parse_file[Parser: RecordParser](
    file: DataFile,
    forms: Forms,
    options: ChatOptions,
    is_training: bool,
    new_parser: Callable[[ChatOptions], Parser],
) -> tuple[Parser, list[str]]:
    """Return the parser that has read a file, and its warnings.

    Only a file for training must have all the fields that the options name.
    """
    records, notes = read_records(file, forms)
    (parser := new_parser(options)).add_all(records)
    while not is_training and (fewer := parser.applicable_options()) != parser.options:
        (parser := new_parser(fewer)).add_all(records)
    parser.check()
    # The messages of a record may be in a field of any name.
    ignored = [name for name in options.ignore if is_training and not name.startswith("messages.")]
    unknown = note_fields("--ignore names fields that no record has", parser.absent(ignored))
    return parser, [*notes, *parser.notes(), *unknown]


def note_places(text: str, places: Sequence[str]) -> list[str]:
    """Return a warning that lists some of the places, or none if there are no places."""
    return [f"{text}: {join_some([*dict.fromkeys(places)], ', ')}."] if places else []


def note_fields(text: str, paths: Iterable[str]) -> list[str]:
    """Return a warning that lists fields, or none if there are no fields."""
    names = [f"{path:.80}" for path in paths]
    if len(names) > MAX_LISTED_FIELDS:
        names[MAX_LISTED_FIELDS:] = [f"and {len(names) - MAX_LISTED_FIELDS:,} others"]
    return [f"{text}: {', '.join(names)}."] if names else []

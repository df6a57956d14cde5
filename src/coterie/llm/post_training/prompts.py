"""Reads and tokenizes the prompts to which a model responds during training."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from coterie.config.chat_options import ChatOptions
from coterie.config.language_model import LanguageModelSpec
from coterie.data.files.data_file import DataFile
from coterie.errors import JobError
from coterie.llm.chat.chat_template import PLAIN_TEMPLATE, ChatTemplate, Tools
from coterie.llm.chat.escaped_text import encode
from coterie.llm.chat.markers import Markers
from coterie.llm.chat.template_options import bind_options, check_options
from coterie.llm.post_training.built_in_rewards import is_built_in
from coterie.llm.post_training.prompt_forms import Question, parse_questions, prompt_headers
from coterie.llm.post_training.records import RecordReader
from coterie.llm.responses.chat_format import ChatFormat
from coterie.llm.training_data.chats import Chat, note_fields, note_places

TABLE_SUFFIXES = (".csv", ".tsv", ".xlsx")
# Codes such as 007, and those too long for 64 bits, stay texts.
_INTEGER = re.compile(r"-?(0|[1-9][0-9]{0,17})")
_DECIMAL = re.compile(rf"{_INTEGER.pattern}(\.[0-9]+)?([eE][-+]?[0-9]{{1,2}})?")


@dataclass(frozen=True)
class Prompt:
    """A tokenized prompt, with the values that reward functions get."""

    place: str  # with the name of its file
    tokens: tuple[int, ...]
    written: Any  # a text or a list of messages, as in the record
    columns: dict[str, Any]
    answer: Any = None  # for the built-in rewards
    answer_field: str = ""

    @property
    def text(self) -> str:
        """The last message, or the whole text."""
        return self.written if isinstance(self.written, str) else str(self.written[-1]["content"])


@dataclass(frozen=True)
class Prompts:
    """The prompts of a job, with warnings for the user."""

    train: list[Prompt]
    validation: list[Prompt]
    notes: Sequence[str]
    template_options: Mapping[str, Any]


def load_prompts(
    spec: LanguageModelSpec, root: str | Path, tokenizer: Any, max_length: int, tools: Tools = None
) -> Prompts:
    """Read, tokenize and split a job's prompts, and bind the template's options to the tokenizer.

    Raises:
        JobError: If a file cannot be read, or has a bad record.
    """
    options = spec.chat_options
    check_options(tokenizer, spec.template_options)
    bind_options(tokenizer, spec.template_options)
    reader = RecordReader[list[Prompt]](spec, root, prompt_headers(options))
    parse = _Parser(ChatTemplate(tokenizer, {}, spec.template_date), options, tools)
    rows: list[dict[str, Any]] = []

    def read(files: str | list[str] | None, is_training: bool) -> Iterator[Prompt]:
        for file, records in reader.read(files, parse, is_training) if files else ():
            _check_document(file, records)
            prompts = _fitting(reader, file, [p for each in records for p in each], max_length)
            rows.extend(each.columns for each in prompts if file.suffix in TABLE_SUFFIXES)
            yield from prompts

    parts = [*read(spec.train, True)], [*read(reader.validation_files, False)]
    _convert_numbers(rows)
    if not spec.grpo or all(map(is_built_in, spec.grpo.rewards)):
        reader.notes += note_fields("These fields are not used for training", parse.unused)
    if parse.has_texts and tokenizer.chat_template not in (None, PLAIN_TEMPLATE):
        reader.notes.append(
            "The model continues each `text` without its chat template. To have it respond as an "
            "assistant, pass --columns prompt=text."
        )
    train, validation = reader.split(*parts, key=lambda prompt: prompt.tokens)
    return Prompts(train, validation, reader.notes, spec.template_options)


def _convert_numbers(rows: Sequence[dict[str, Any]]) -> None:
    """Convert the numeric columns of tables in place, because TRL's rewards expect numbers."""
    for name in {name for row in rows for name in row}:
        cells = [(row, row[name].strip()) for row in rows if name in row]
        filled = [cell for _, cell in cells if cell]
        if filled and all(map(_DECIMAL.fullmatch, filled)):
            kind = int if all(map(_INTEGER.fullmatch, filled)) else float
            for row, cell in cells:
                row[name] = kind(cell) if cell else None


def _check_document(file: DataFile, records: Sequence[Sequence[Prompt]]) -> None:
    """Refuse a text file, which is read as one document although it may list prompts."""
    if file.suffix in (".txt", ".md") and len(records) == 1 and "text" in records[0][0].columns:
        raise JobError(
            f"{file} is a plain text, which does not show where each prompt ends. Use a .csv file "
            "with the column `prompt`, or a .jsonl file with that field."
        )


def _fitting(
    reader: RecordReader[Any], file: DataFile, prompts: Sequence[Prompt], max_length: int
) -> list[Prompt]:
    long = [each.place for each in prompts if len(each.tokens) >= max_length]
    text = (
        f"Skipped {len(long):,} prompts that leave no room for a response within --max-length "
        f"{max_length}"
    )
    reader.note(file, note_places(text, long))
    fitting = (each for each in prompts if len(each.tokens) < max_length)
    return [replace(each, place=f"{each.place} of {file}") for each in fitting]


class _Parser:
    def __init__(self, template: ChatTemplate, options: ChatOptions, tools: Tools) -> None:
        self._template = template
        self._options = options
        self._tools = tools
        self._format = ChatFormat(template.tokenizer, ())
        self.unused: dict[str, None] = {}
        self.has_texts = False

    def __call__(self, place: str, record: Any) -> list[Prompt]:
        columns = dict(record) if isinstance(record, Mapping) else {}
        prompts = []
        for each in parse_questions(place, record, self._options):
            self.unused.update(dict.fromkeys(each.unused))
            self.has_texts |= not each.chat.messages
            tokens, written = self._tokens(each.chat), self._written(each)
            prompts.append(
                Prompt(place, tokens, written, {**columns}, each.answer, each.answer_field)
            )
        return prompts

    def _written(self, question: Question) -> Any:
        if not (messages := question.chat.messages):
            return question.chat.text
        if self._tools or question.has_messages:
            return [{k: v for k, v in each.items() if k != "weight"} for each in messages]
        return messages[-1]["content"]

    def _tokens(self, chat: Chat) -> tuple[int, ...]:
        tokenizer = self._template.tokenizer
        if not chat.messages:
            if self._tools:
                raise JobError("Tools need a conversation, but the record is a `text`. Rename it.")
            return tuple(tokenizer(chat.text, verbose=False)["input_ids"])
        if chat.tools and not self._tools:
            raise JobError(
                "The record lists `tools`, but the job names no function to run. Pass --tool "
                "FILE.py:NAME for each, or --ignore tools."
            )
        tokenizer.chat_template = tokenizer.chat_template or PLAIN_TEMPLATE
        messages, tools = self._format.conversation(chat.messages, self._tools)
        escaped = Markers.of(tokenizer).escaped(messages, tools)
        return tuple(encode(tokenizer, self._template.prompt(*escaped)))

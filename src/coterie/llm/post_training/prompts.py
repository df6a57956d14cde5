"""Reads and tokenizes the prompts to which a model responds during training."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from coterie.config.chat_options import ChatOptions
from coterie.config.language_model import LanguageModelSpec
from coterie.data.data_file import DataFile
from coterie.errors import JobError
from coterie.llm.chat_forms import CONVERSATIONS, PROMPTS, RESPONSES, field_name, is_filled
from coterie.llm.chat_messages import fields_of, messages_in_cell
from coterie.llm.chat_template import PLAIN_TEMPLATE, ChatTemplate, Tools
from coterie.llm.chats import Chat, note_places, parse_chat, parse_prompts
from coterie.llm.escaped_text import encode
from coterie.llm.markers import Markers
from coterie.llm.post_training.records import RecordReader
from coterie.llm.responses.chat_format import ChatFormat
from coterie.llm.template_options import bind_options, check_options

PROBLEM = "problem"  # the prompt of MATH and of the data sets that are derived from it
ANSWERS = ("answer", "solution", "ground_truth", *RESPONSES)


@dataclass(frozen=True)
class Prompt:
    """A tokenized prompt, with the values that reward functions get."""

    place: str  # with the name of its file
    tokens: tuple[int, ...]
    written: Any  # a text or a list of messages, as in the record
    columns: Mapping[str, Any]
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
    own = tuple(map(field_name, options.columns.values()))
    names = (*PROMPTS, PROBLEM, *CONVERSATIONS, "text")
    forms = [own] if own else [*((n, a) for n in names for a in ANSWERS), *((n,) for n in names)]
    reader = RecordReader[list[Prompt]](spec, root, forms)
    parse = _Parser(ChatTemplate(tokenizer, {}, spec.template_date), options, tools)

    def read(files: str | list[str] | None, is_training: bool) -> Iterator[Prompt]:
        for file, records in reader.read(files, parse, is_training) if files else ():
            yield from _fitting(reader, file, [p for each in records for p in each], max_length)

    parts = [*read(spec.train, True)], [*read(reader.validation_files, False)]
    train, validation = reader.split(*parts, key=lambda prompt: prompt.tokens)
    return Prompts(train, validation, reader.notes, spec.template_options)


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
        self._template, self._options, self._tools = template, options, tools
        self._format = ChatFormat(template.tokenizer, ())

    def __call__(self, place: str, record: Any) -> list[Prompt]:
        fields, options = fields_of(record), self._options
        if missing := [n for n in options.columns.values() if field_name(n) not in fields]:
            raise JobError(f"--columns names the field `{missing[0]}`, which is missing. Add it.")
        known = (*PROMPTS, *CONVERSATIONS, "text")
        if fields.keys().isdisjoint(known) and options.columns.keys().isdisjoint(known):
            if PROBLEM not in fields:
                raise JobError(
                    f"The record has the fields {', '.join(fields):.200}, but needs a `prompt`. "
                    "Add it, or name your own field with --columns prompt=NAME."
                )
            options = replace(options, columns={**options.columns, "prompt": PROBLEM})
        name, answer = self._answer(place, fields, options)
        columns = dict(record) if isinstance(record, Mapping) else {}
        asked = {n: v for n, v in fields.items() if n not in RESPONSES or n in self._prompt_fields}
        if "response" in options.columns:  # An answer can be any value, unlike a response.
            asked[field_name(options.columns["response"])] = ""
        return [
            Prompt(place, self._tokens(chat), self._written(chat, fields), columns, answer, name)
            for chat, _ in parse_prompts(place, asked, options)
        ]

    @property
    def _prompt_fields(self) -> set[str]:
        return {field_name(n) for role, n in self._options.columns.items() if role != "response"}

    def _answer(self, place: str, fields: dict[str, Any], options: ChatOptions) -> tuple[str, Any]:
        """Return the name of the field with the right answer, and its value."""
        named = options.columns.get("response")
        for name in [field_name(named)] if named else ANSWERS:
            is_free = name not in self._prompt_fields and not (name in options.ignore and not named)
            if name in fields and is_free:
                return name, fields[name] if is_filled(fields[name]) else None
        if not named and fields.keys() & CONVERSATIONS:
            messages = parse_chat(place, dict(fields), options)[0].messages
            if messages and messages[-1]["role"] == "assistant":
                return "messages", messages[-1]["content"]
        return "", None

    def _written(self, chat: Chat, fields: Mapping[str, Any]) -> Any:
        if not chat.messages:
            return chat.text
        names = (*self._prompt_fields, *PROMPTS, *CONVERSATIONS)
        values = (messages_in_cell(fields.get(name), self._options.data_version) for name in names)
        if self._tools or any(isinstance(value, list) for value in values):
            return [{k: v for k, v in each.items() if k != "weight"} for each in chat.messages]
        return chat.messages[-1]["content"]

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

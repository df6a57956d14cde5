"""Reads and tokenizes the prompts to which a model responds during training."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from coterie.config.chat_options import ChatOptions
from coterie.config.language_model import LanguageModelSpec
from coterie.data.features.text_tokenizer import TextTokenizer
from coterie.data.files.data_file import DataFile
from coterie.data.files.sources import DataSource, reading
from coterie.errors import JobError
from coterie.llm.chat.chat_template import (
    PLAIN_RESPONSE,
    PLAIN_TEMPLATE,
    QUESTION,
    ChatTemplate,
    Tools,
    without_fields,
)
from coterie.llm.chat.escaped_text import encode
from coterie.llm.chat.markers import Markers
from coterie.llm.chat.template_options import bind_options, check_options, describe
from coterie.llm.post_training.built_in_rewards import (
    WITH_ANSWER,
    is_built_in,
    is_symbolic,
    possible_lists,
)
from coterie.llm.post_training.prompt_forms import Question, parse_questions, prompt_headers
from coterie.llm.post_training.records import UNUSED, Files, RecordReader
from coterie.llm.responses.chat_format import ChatFormat
from coterie.llm.training_data.chat_endings import Endings
from coterie.llm.training_data.chat_forms import CONVERSATIONS
from coterie.llm.training_data.chat_rendering import Turn, render_chat
from coterie.llm.training_data.chat_tokens import HAS_MARKERS, LEFT_OUT, describe_too_long
from coterie.llm.training_data.chats import Chat
from coterie.llm.training_data.choose_options import choose_options
from coterie.llm.training_data.record_parser import note_fields, note_places
from coterie.llm.training_data.template_fields import TemplateFields
from coterie.llm.training_data.validation_split import inputs_of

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
    inputs: bytes = b""  # by which the split knows it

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
    description: Sequence[str] = ()  # of how the records are read


def load_prompts(
    spec: LanguageModelSpec,
    root: str | Path,
    tokenizer: Any,
    max_length: int,
    tools: Tools = None,
    has_vision: bool = False,
    evaluated: DataSource | None = None,
) -> Prompts:
    """Read, tokenize and split a job's prompts, and bind the template's options to the tokenizer.

    With `evaluated`, only those prompts are read.

    Raises:
        JobError: If a file cannot be read, or has a bad record.
    """
    options = spec.chat_options
    check_options(tokenizer, spec.template_options)
    bind_options(tokenizer, spec.template_options)
    reader = RecordReader[list[Prompt]](spec, root, prompt_headers(options), has_vision, evaluated)
    parse = _Parser(ChatTemplate(tokenizer, {}, spec.template_date), tools, max_length)
    rows: list[dict[str, Any]] = []

    def read(files: Files[list[Prompt]]) -> Iterator[Prompt]:
        for file, records in files:
            _check_document(file, records)
            prompts = _fitting(reader, file, [p for each in records for p in each], max_length)
            prompts = _judged(reader, file, prompts)
            rows.extend(each.columns for each in prompts if file.suffix in TABLE_SUFFIXES)
            yield from prompts

    train, held_out = ([*read(files)] for files in reader.read_all(parse))
    _convert_numbers(rows)
    description = _account_for_fields(reader, parse.unused, [*train, *held_out])
    reader.notes += [*parse.notes(), *_note_limits(spec, [*train, *held_out], max_length)]
    reader.notes += _note_thinking(spec, tokenizer) if parse.has_chats else []
    train, validation = reader.split(train, held_out, lambda p: p.inputs, lambda p: p.tokens)
    return Prompts(train, validation, reader.notes, spec.template_options, description)


def _account_for_fields(
    reader: RecordReader[Any], unseen: Collection[str], prompts: Sequence[Prompt]
) -> list[str]:
    """Warn of the fields that nothing can read, and return lines about those that rewards read."""
    rewards = reader.spec.grpo.rewards if reader.spec.grpo else ()
    answers = [*dict.fromkeys(each.answer_field for each in prompts if each.answer is not None)]
    lines = []
    if not {*rewards}.isdisjoint(WITH_ANSWER):
        lines.append(f"The right answers are read from {', '.join(f'`{n}`' for n in answers)}.")
        answers = []
    paths = reader.unused_paths([*unseen, *(n for n in answers if n not in CONVERSATIONS)])
    paths += ["the final response" for name in answers if name in CONVERSATIONS]
    if not all(map(is_built_in, rewards)):
        lines += note_fields("Only your rewards can read these fields, and not the model", paths)
    else:
        reader.notes += note_fields(UNUSED, paths)
    return lines


def _note_limits(spec: LanguageModelSpec, prompts: Sequence[Prompt], max_length: int) -> list[str]:
    assert spec.online is not None
    wanted = spec.online.max_new_tokens
    lengths = [len(each.tokens) for each in prompts if len(each.tokens) + wanted > max_length]
    limit = "The model's context"
    remedy = "Shorten them"
    if spec.max_length:
        limit = f"--max-length {max_length}"
        remedy = f"Raise it to {max(lengths, default=0) + wanted}"
    text = (
        f"{limit} leaves fewer than the {wanted} tokens of --max-new-tokens for the responses to "
        f"{len(lengths):,} of {len(prompts):,} prompts. {remedy}, or lower --max-new-tokens."
    )
    return [text] if lengths else []


def _note_thinking(spec: LanguageModelSpec, tokenizer: Any) -> list[str]:
    """Name the switches that imitation would set for responses without reasoning."""
    assert spec.online is not None
    template = ChatTemplate(tokenizer, spec.template_options, spec.template_date)
    direct = choose_options(template, Endings(template, ()), [Chat("", [QUESTION, PLAIN_RESPONSE])])
    text = (
        "The chat template lets the model think before it answers, and its thoughts count towards "
        f"--max-new-tokens {spec.online.max_new_tokens}. For direct answers, pass "
        f"--template-option {describe(direct)}. To keep the thoughts, raise the limit if necessary."
    )
    return [text] if direct else []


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
    long = {each.place: len(each.tokens) + 1 for each in prompts if len(each.tokens) >= max_length}
    if long and reader.spec.max_length is None:
        with reading(file):
            raise JobError(describe_too_long(long, max_length))
    text = (
        f"Skipped {len(long):,} prompts that leave no room for a response within --max-length "
        f"{max_length}"
    )
    reader.note(file, note_places(text, [*long]))
    fitting = (each for each in prompts if len(each.tokens) < max_length)
    return [replace(each, place=f"{each.place} of {file}") for each in fitting]


def _judged(reader: RecordReader[Any], file: DataFile, prompts: list[Prompt]) -> list[Prompt]:
    """Report the answers that `number` cannot judge, and skip them if it is the only reward."""
    rewards = {*reader.spec.grpo.rewards} if reader.spec.grpo else set()
    if "number" not in rewards:
        return prompts

    def note(text: str, found: Sequence[Prompt]) -> None:
        places = [each.place.removesuffix(f" of {file}") for each in found]
        reader.note(file, note_places(text.format(f"{len(found):,} of {total:,} prompts"), places))

    total = len(prompts)
    lists = possible_lists([each.answer for each in prompts])
    is_alone = rewards == {"number"}

    def is_skipped(prompt: Prompt) -> bool:
        is_unclear = str(prompt.answer).strip() in lists  # two numbers, or a decimal comma
        return is_unclear or (is_alone and is_symbolic(prompt.answer))

    kept = [each for each in prompts if not is_skipped(each)]
    if prompts and not kept:
        raise JobError(
            f"The reward `number` needs answers that are single numbers, but {file} has only "
            f"answers such as {str(prompts[0].answer)[-60:]!r}. Use your own reward function."
        )
    note("Skipped {}, whose answer is not clearly a single number", [*filter(is_skipped, prompts)])
    symbolic = [each for each in kept if is_symbolic(each.answer)]
    note("The reward `number` does not judge {}, whose answer is not a single number", symbolic)
    return kept


class _Parser:
    def __init__(self, template: ChatTemplate, tools: Tools, max_length: int) -> None:
        self._template = template
        self._texts = TextTokenizer(template.tokenizer)
        self._max_length = max_length
        self._tools = tools
        self._format = ChatFormat(template.tokenizer, ())
        self.unused: dict[str, None] = {}
        self.has_chats = self._has_texts = self._has_own_tools = False
        self._with_markers: list[str] = []
        self._fields = TemplateFields(self._turn)

    def notes(self) -> list[str]:
        """Return the warnings about what the model does not get as it is written."""
        notes = [
            *note_places(f"{HAS_MARKERS}, which is read as plain text", self._with_markers),
            *note_fields(LEFT_OUT, self._fields.unused),
        ]
        if self._has_texts and self._template.tokenizer.chat_template not in (None, PLAIN_TEMPLATE):
            notes.append(
                "The model continues each `text` without its chat template. To have it respond as "
                "an assistant, pass --columns prompt=text."
            )
        if self._has_own_tools:
            notes.append("The functions of --tool replace the `tools` that the records list.")
        return notes

    def __call__(self, place: str, record: Any, options: ChatOptions) -> list[Prompt]:
        columns = dict(record) if isinstance(record, Mapping) else {}
        prompts = []
        for each in parse_questions(place, record, options):
            self.unused.update(dict.fromkeys(each.unused))
            self.has_chats |= bool(each.chat.messages)
            self._has_texts |= not each.chat.messages
            self._has_own_tools |= bool(each.chat.tools)
            tokens, written = self._tokens(each.chat), self._written(each)
            inputs = inputs_of(each.chat.messages or each.chat.text)
            prompts.append(
                Prompt(place, tokens, written, {**columns}, each.answer, each.answer_field, inputs)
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
            text = self._texts.bounded(chat.text, self._max_length)  # A longer one is skipped.
            return tuple(tokenizer(text, verbose=False)["input_ids"])
        if chat.tools and not self._tools:
            raise JobError(
                "The record lists `tools`, but the job names no function to run. Pass --tool "
                "FILE.py:NAME for each, or --ignore tools."
            )
        tokenizer.chat_template = tokenizer.chat_template or PLAIN_TEMPLATE
        if Markers.of(tokenizer).escaped(chat.messages, None)[0] != [*chat.messages]:
            self._with_markers.append(chat.place)
        earlier = [{**m, "weight": 0} if m["role"] == "assistant" else m for m in chat.messages]
        answered = Chat(chat.place, [*earlier, PLAIN_RESPONSE])
        rendered = render_chat(self._turn, answered)
        self._fields.check(answered, rendered)
        [(text, [(end, _)])] = rendered.texts
        return tuple(encode(tokenizer, text[:end]))

    def _turn(self, chat: Chat, position: int) -> Turn:
        asked = [without_fields(each, ["weight"]) for each in chat.messages[:position]]
        messages, tools = self._format.conversation(asked, self._tools)
        escaped = Markers.of(self._template.tokenizer).escaped(messages, tools)
        return Turn(self._template.prompt(*escaped), chat.messages[position]["content"])

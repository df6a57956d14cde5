"""Tokenizes the preference pairs of a job."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from operator import itemgetter
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from coterie.config.chat_options import ChatOptions
from coterie.config.language_model import LanguageModelSpec
from coterie.data.features.text_tokenizer import TextTokenizer
from coterie.data.files.data_file import DataFile
from coterie.data.files.sources import DataSource, reading
from coterie.data.progress import progress
from coterie.errors import JobError
from coterie.llm.chat.chat_template import PLAIN_TEMPLATE, ChatTemplate
from coterie.llm.chat.template_options import Options, check_options
from coterie.llm.post_training.pair_forms import pair_headers, parse_pair, split_rejected
from coterie.llm.post_training.records import UNUSED, RecordReader
from coterie.llm.training.token_tree import shared_length
from coterie.llm.training_data.chat_endings import Endings
from coterie.llm.training_data.chat_examples import IGNORED, Example, describe_choice
from coterie.llm.training_data.chat_tokens import TokenizedFile, describe_too_long, size_of
from coterie.llm.training_data.chats import Chat
from coterie.llm.training_data.choose_options import choose_options
from coterie.llm.training_data.image_examples import ExampleTokens
from coterie.llm.training_data.record_parser import note_fields, note_places
from coterie.llm.training_data.validation_split import inputs_of

Parsed = tuple[Chat, Chat, list[str]]

SEVERAL_REJECTED = "Each of several rejected responses is paired with the chosen one"
PLAIN_TEXTS = (
    "These pairs have no prompt, so they are trained as plain texts from where they differ, "
    "without the chat template"
)


class Pair(NamedTuple):
    """The examples of two responses. A template may need several for the turns of one response."""

    chosen: Sequence[Example]
    rejected: Sequence[Example]

    @property
    def prompt(self) -> bytes:
        """The tokens before the first response."""
        first = self.chosen[0]
        return first["input_ids"][: (first["labels"] != IGNORED).argmax()].tobytes()


@dataclass(frozen=True)
class Pairs:
    """The pairs of a job, with warnings for the user."""

    train: list[Pair]
    validation: list[Pair]
    notes: Sequence[str]
    template_options: Options
    description: Sequence[str] = ()  # of how the records are read


def load_pairs(
    spec: LanguageModelSpec,
    root: str | Path,
    tokenizer: Any,
    max_length: int,
    stop_ids: Collection[int],
    has_vision: bool = False,
    evaluated: DataSource | None = None,
) -> Pairs:
    """Read, tokenize and split a job's pairs, or else read only the `evaluated` ones.

    Raises:
        JobError: If a file cannot be read, or has a bad record.
    """
    ignored = spec.columns.keys() & {"response", "text"}
    columns = {role: name for role, name in spec.columns.items() if role not in ignored}
    spec = spec.model_copy(update={"columns": columns})
    headers = pair_headers(spec.chat_options)
    reader = RecordReader[list[Parsed]](spec, root, headers, has_vision, evaluated)
    for role in sorted(ignored):
        reader.notes.append(
            f"--columns names the part `{role}`, which a pair does not have, so it is ignored. "
            "Name the responses with chosen=NAME,rejected=NAME."
        )

    def flattened(file: DataFile, records: list[list[Parsed]]) -> tuple[DataFile, list[Parsed]]:
        several = [pairs[0][0].place for pairs in records if len(pairs) > 1]
        reader.note(file, note_places(SEVERAL_REJECTED, several))
        return file, [pair for pairs in records for pair in pairs]

    check_options(tokenizer, spec.template_options)
    tokenizer.chat_template = tokenizer.chat_template or PLAIN_TEMPLATE
    template = ChatTemplate(tokenizer, spec.template_options, spec.template_date)
    train, held_out = ([flattened(*each) for each in files] for files in reader.read_all(_parse))
    chats = [each[0] for _, parsed in train for each in parsed if each[0].messages]
    chosen = choose_options(template, Endings(template, stop_ids), chats) if chats else {}
    template = template.with_variables(chosen)
    tokenizing = _Tokenizing(reader, template, Endings(template, stop_ids), max_length)
    parts = ([p for each in files for p in tokenizing.pairs(*each)] for files in (train, held_out))
    sides = reader.split(next(parts), next(parts), itemgetter(0), lambda each: each[1].prompt)
    train_pairs, validation = ([pair for _, pair in side] for side in sides)
    choice = describe_choice(chosen)
    return Pairs(train_pairs, validation, reader.notes, dict(template.variables), choice)


def _parse(place: str, record: Any, options: ChatOptions) -> list[Parsed]:
    first, *others = split_rejected(record, options)
    places = [place, *(f"{place}, pair {n}" for n in range(2, len(others) + 2))]
    return [parse_pair(*each, options) for each in zip(places, [first, *others], strict=True)]


@dataclass(frozen=True)
class _Tokenizing:
    reader: RecordReader[list[Parsed]]
    template: ChatTemplate
    endings: Endings
    max_length: int

    def pairs(self, file: DataFile, parsed: Sequence[Parsed]) -> list[tuple[bytes, Pair]]:
        """Return the pairs whose responses still differ after truncation, each after its inputs."""
        sides = [
            (replace(a, place=f"{a.place} (chosen)"), replace(b, place=f"{b.place} (rejected)"))
            for a, b, _ in parsed
        ]
        chats = [chat for both in sides if all(c.responses for c in both) for chat in both]
        examples = self._examples(file, chats) if chats else {}
        pairs = []
        skipped = []
        for (chosen, *_), both in zip(parsed, sides, strict=True):
            pair = Pair(*(examples.get(chat.place, ()) for chat in both))
            pair = self._continuations(*both) if chosen.text else pair
            first, second = ([each["input_ids"].tobytes() for each in side] for side in pair)
            if first and second and first != second:
                pairs.append((inputs_of(chosen.messages) if chosen.messages else pair.prompt, pair))
            else:
                skipped.append(chosen.place)
        text = (
            f"Skipped {len(skipped):,} pairs in which a response is empty, or both are equal "
            f"within {self.max_length:,} tokens"
        )
        unused = self.reader.unused_paths(name for *_, names in parsed for name in names)
        texts = [(a.place, max(map(len, self._tokens(a, b)))) for a, b, _ in parsed if a.text]
        long = {place: length for place, length in texts if length > self.max_length}
        if long and self.reader.spec.max_length is None:
            with reading(file):
                raise JobError(describe_too_long(long, self.max_length))
        self.reader.note(file, note_places(PLAIN_TEXTS, [place for place, _ in texts]))
        self.reader.note(file, note_places(f"Truncated to {self.max_length:,} tokens", [*long]))
        self.reader.note(file, note_places(text, skipped))
        self.reader.note(file, note_fields(UNUSED, unused))
        return pairs

    def _tokens(self, *chats: Chat) -> list[list[int]]:
        tokenizer = self.template.tokenizer
        end = [] if tokenizer.eos_token_id is None else [tokenizer.eos_token_id]
        bound = TextTokenizer(tokenizer, side="right").bounded
        texts = [bound(chat.text, self.max_length) for chat in chats]
        encoded = tokenizer(texts, verbose=False)["input_ids"]
        return [ids if ids[-1:] == end else ids + end for ids in encoded]

    def _continuations(self, chosen: Chat, rejected: Chat) -> Pair:
        """Return the examples of two plain texts, whose common beginning is their prompt."""
        tokens = self._tokens(chosen, rejected)
        sides = [np.array(ids[: self.max_length], np.int32) for ids in tokens]
        start = max(1, shared_length(*sides))
        examples = (ExampleTokens(ids, np.arange(len(ids)) >= start, None) for ids in sides)
        return Pair(*([_example(each)] if each.is_label.any() else [] for each in examples))

    def _examples(self, file: DataFile, chats: Sequence[Chat]) -> dict[str, list[Example]]:
        """Return the examples of each conversation by its place."""
        options = self.reader.spec.chat_options
        with reading(file), progress(f"Tokenizing {file}", sum(map(size_of, chats))) as advance:
            data = TokenizedFile(
                chats, self.template, self.endings, self.max_length, advance, options
            )
        self.reader.note(file, data.notes())
        return {chat.place: [*map(_example, tokens)] for chat, tokens in data.records}


def _example(tokens: ExampleTokens) -> Example:
    ids = tokens.ids.astype(np.int64)
    return Example(input_ids=ids, labels=np.where(tokens.is_label, ids, IGNORED))

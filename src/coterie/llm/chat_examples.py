"""Tokenizes conversations and texts into training examples, and holds out a validation split."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypedDict

import numpy as np
from numpy.typing import NDArray

from coterie.data.sample_files import reading
from coterie.errors import JobError
from coterie.llm.chat_rendering import Span, num_shared, render_chat
from coterie.llm.chat_template import (
    PLAIN_TEMPLATE,
    end_of_turn,
)
from coterie.llm.chats import Chat, note_places, read_chats

IGNORED = -100  # the label of a token that is not trained on
VALIDATION_FRACTION = 0.05
MAX_VALIDATION_RECORDS = 200  # More would slow down each evaluation for little gain in precision.


class Example(TypedDict):
    """An unpadded sequence. Its labels are not shifted, and at least one of them is trained on."""

    input_ids: NDArray[np.int64]
    labels: NDArray[np.int64]


@dataclass(frozen=True)
class ChatExamples:
    """The examples of a job, with warnings for the user."""

    train: list[Example]
    validation: list[Example]
    notes: tuple[str, ...]
    num_truncated: int
    sample: Chat  # the first held-out record, for comparing responses before and after training

    @property
    def num_tokens(self) -> int:
        """The number of tokens in the training examples, including those of prompts."""
        return sum(len(example["input_ids"]) for example in self.train)


def load_examples(
    path: Path, tokenizer: Any, max_length: int, validation: float | Path | None = None
) -> ChatExamples:
    """Read and tokenize a file, and split it in the same way on every machine.

    If the file has conversations and the tokenizer has no chat template, the tokenizer is given
    `PLAIN_TEMPLATE`, so that it is saved with the template that the model is trained on.

    Args:
        path: The conversations or texts.
        tokenizer: The model's tokenizer.
        max_length: The largest number of tokens in an example.
        validation: The fraction of the records to hold out, or a file of validation records. By
            default, 5 % of the records are held out, but at most 200.

    Raises:
        JobError: If a file cannot be read, has a bad record, or has nothing to train on.
    """
    data = _tokenize(path, tokenizer, max_length)
    train, notes, num_truncated = data.records, data.notes, len(data.truncated)
    if isinstance(validation, Path):
        other = _tokenize(validation, tokenizer, max_length)
        held_out, notes = other.records, notes + other.notes
        num_truncated += len(other.truncated)
    elif validation == 0 or len(train) == 1:
        held_out = [train[n] for n in sorted(_held_out(len(train), None))]
        notes.append(f"{path}: Nothing is held out, so the test loss is measured on training data.")
    else:
        chosen = _held_out(len(train), validation)
        held_out = [record for n, record in enumerate(train) if n in chosen]
        train = [record for n, record in enumerate(train) if n not in chosen]
    sample = held_out[0][0]
    return ChatExamples(_flat(train), _flat(held_out), tuple(notes), num_truncated, sample)


def tokenize_file(path: Path, tokenizer: Any, max_length: int) -> tuple[list[Example], list[str]]:
    """Return all examples of a file, and warnings about it."""
    data = _tokenize(path, tokenizer, max_length)
    return _flat(data.records), data.notes


def _held_out(count: int, fraction: float | None) -> set[int]:
    """Choose records by a hash, which unlike a random generator is the same in every version."""
    default = min(VALIDATION_FRACTION * count, MAX_VALIDATION_RECORDS)
    size = max(1, min(round(default if fraction is None else fraction * count), count - 1))
    return set(sorted(range(count), key=lambda n: hashlib.sha256(b"%d" % n).digest())[:size])


def _flat(records: Sequence[tuple[Chat, list[Example]]]) -> list[Example]:
    return [example for _, examples in records for example in examples]


@dataclass
class _Tokenized:
    """The examples of each record, which stay on the same side of the validation split."""

    tokenizer: Any
    max_length: int
    end_token: str | None
    notes: list[str]
    records: list[tuple[Chat, list[Example]]] = field(default_factory=list)
    truncated: list[str] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)

    def add_conversation(self, chat: Chat) -> None:
        examples = []
        for text, spans in render_chat(self.tokenizer, chat, self.end_token):
            ids, is_response = _encode(self.tokenizer, text, spans)
            labels = np.where(is_response, ids, IGNORED)[: self.max_length]
            trained = np.flatnonzero(labels[1:] != IGNORED)
            if len(trained) == 0:
                self.skipped.append(chat.place)
                continue
            if len(ids) > self.max_length:
                self.truncated.append(chat.place)
            end = trained[-1] + 2  # Tokens after the last label would only cost time.
            examples.append(Example(input_ids=ids[:end].copy(), labels=labels[:end].copy()))
        if examples:
            self.records.append((chat, examples))

    def add_text(self, chat: Chat) -> None:
        """Split a text into pieces that overlap by one token, so that each token is predicted."""
        tokens = self.tokenizer(chat.text, verbose=False)["input_ids"]
        if (eos := self.tokenizer.eos_token_id) is not None and tokens[-1:] != [eos]:
            tokens = [*tokens, eos]
        if len(tokens) < 2:
            raise JobError("The text has only one token. Remove it.")
        for start in range(0, len(tokens) - 1, self.max_length - 1):
            ids = np.array(tokens[start : start + self.max_length], np.int64)
            piece = Chat(chat.place, text=self.tokenizer.decode(ids, skip_special_tokens=True))
            self.records.append((piece, [Example(input_ids=ids, labels=ids)]))


def _tokenize(path: Path, tokenizer: Any, max_length: int) -> _Tokenized:
    chats, notes = read_chats(path)
    has_conversations = any(chat.messages for chat in chats)
    if has_conversations and not tokenizer.chat_template:
        tokenizer.chat_template = PLAIN_TEMPLATE
    end_token = end_of_turn(tokenizer) if has_conversations else None
    data = _Tokenized(tokenizer, max_length, end_token, notes)
    with reading(path):
        for chat in chats:
            try:
                (data.add_conversation if chat.messages else data.add_text)(chat)
            except JobError as error:
                raise JobError(f"{chat.place.capitalize()}: {error}") from None
        if not data.records:
            raise JobError(
                f"No response starts within the first {max_length} tokens of its conversation. "
                "Raise --max-length, or `max_length` in the job."
            )
    total = len(_flat(data.records))
    cut = f"Truncated {len(data.truncated):,} of {total:,} examples to {max_length} tokens"
    notes += note_places(cut, data.truncated)
    notes += note_places(
        f"Skipped because no response starts within {max_length} tokens", data.skipped
    )
    notes += note_places(
        "A message contains one of the model's special tokens, which is not read as plain text",
        _with_special_tokens(chats, tokenizer.all_special_tokens),
    )
    data.notes = [f"{path}: {note}" for note in notes]
    return data


def _with_special_tokens(chats: Sequence[Chat], tokens: Sequence[str]) -> list[str]:
    return [
        chat.place
        for chat in chats
        if any(token in message["content"] for message in chat.messages for token in tokens)
    ]


def _encode(
    tokenizer: Any, text: str, spans: Sequence[Span]
) -> tuple[NDArray[np.int64], NDArray[np.bool_]]:
    """Return the tokens of a text, and whether each of them overlaps one of the spans."""
    has_offsets = bool(getattr(tokenizer, "is_fast", False))
    options = {"add_special_tokens": False, "verbose": False}
    encoded = tokenizer(text, return_offsets_mapping=has_offsets, **options)
    ids = np.array(encoded["input_ids"], np.int64)
    is_response = np.zeros(len(ids), np.bool_)
    ends = np.array([end for _, end in encoded["offset_mapping"]]) if has_offsets else None
    for span in spans:
        if ends is not None:
            first, last = np.searchsorted(ends, span, side="right")
        else:
            prefixes = (tokenizer(text[:end], **options)["input_ids"] for end in span)
            first, last = (num_shared(each, encoded["input_ids"]) for each in prefixes)
        is_response[first:last] = True
    return ids, is_response

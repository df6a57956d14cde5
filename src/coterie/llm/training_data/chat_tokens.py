"""Tokenizes conversations and texts in batches, and labels the tokens that are trained on."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from coterie.config.chat_options import USUAL_TOKENS, ChatOptions
from coterie.errors import JobError
from coterie.llm.chat.chat_template import REASONING_FIELDS, ChatTemplate, without_fields
from coterie.llm.chat.escaped_text import encode, has_breaks
from coterie.llm.chat.image_inputs import image_template
from coterie.llm.chat.image_parts import IMAGES, images_of
from coterie.llm.chat.markers import Markers
from coterie.llm.training_data.chat_endings import Endings
from coterie.llm.training_data.chat_rendering import Span, Turns, render_chat
from coterie.llm.training_data.chat_responses import ServedTurns, with_reasoning_in_text
from coterie.llm.training_data.chats import Chat
from coterie.llm.training_data.choose_options import can_think
from coterie.llm.training_data.former_rendering import FormerTurns
from coterie.llm.training_data.image_examples import ExampleTokens, image_examples
from coterie.llm.training_data.long_text import tokenize_long_text
from coterie.llm.training_data.prompt_tokens import EncodedText, Labeller
from coterie.llm.training_data.record_parser import note_fields, note_places
from coterie.llm.training_data.template_fields import TemplateFields

BATCH_CHARS = 250_000
# A text among several may be a formatted conversation, which must stay whole. Documents are split.
MAX_WHOLE_TEXT_TOKENS = 4096
REASONING_AS_TEXT = (
    "The chat template has no place for reasoning, so it is trained between <think> and </think> "
    "at the start of these responses. To train only the answers, pass its field to --ignore"
)
NO_REASONING = (
    "The reasoning of these responses is not trained on, because the chat template has no place "
    "for it after the prompt. To train it, switch thinking on, or use a model that thinks"
)
HAS_MARKERS = "A message contains one of the model's special tokens"
LEFT_OUT = "The model's chat template leaves out these fields"
_OPTIONS = {"verbose": False, "return_attention_mask": False, "return_token_type_ids": False}

# The examples of a conversation, or a piece of a text. They stay on one side of the split.
Record = tuple[Chat, list[ExampleTokens]]


class TokenizedFile:
    """The records of one file, in order."""

    def __init__(
        self,
        chats: Sequence[Chat],
        template: ChatTemplate,
        endings: Endings | None,
        max_length: int,
        advance: Callable[[int], None],
        options: ChatOptions,
    ) -> None:
        """Tokenize the chats. Without `endings`, they are rendered as in `data_version` 2."""
        self._chats = chats
        self._advance = advance
        tokenizer = template.tokenizer
        self._tokenizer = tokenizer
        self._max_length = max_length
        self._turns: Turns = ServedTurns(template, endings) if endings else FormerTurns(template)
        self._fields = TemplateFields(self._turns)
        self._labeller = Labeller(tokenizer, endings)
        self._options = options
        self._vision = options.vision
        self._template = template
        self._endings = endings
        self._with_markers: list[str] = []
        self._without_reasoning: list[str] = []
        self._with_text_reasoning: list[str] = []
        self._too_long: dict[str, int] = {}
        self._has_offsets = bool(getattr(tokenizer, "is_fast", False))
        self._skipped: list[str] = []
        self.truncated: list[str] = []
        self.records: list[Record] = []
        self._add_all()
        if self._too_long:
            raise JobError(describe_too_long(self._too_long, max_length) + self._about_images())
        if not self.records:
            raise JobError(
                f"No response starts within the first {max_length} tokens of its conversation. "
                f"Raise --max-length, or `max_length` in the job.{self._about_images()}"
            )

    def _about_images(self) -> str:
        has_images = self._vision and any(images_of(chat.messages) for chat in self._chats)
        return " Images count with all their tokens, so smaller ones help." if has_images else ""

    def notes(self) -> list[str]:
        """Return the warnings about what is not trained on as it is written."""
        total = sum(len(examples) for _, examples in self.records)
        length = self._max_length
        cut = f"Truncated {len(self.truncated):,} of {total:,} examples to {length} tokens"
        reading = "is read as plain text" if self._endings else "is not read as plain text"
        unused = set(self._fields.unused)
        if self._without_reasoning:
            unused -= {f"messages.{name}" for name in REASONING_FIELDS}
        fields = [path for path in self._fields.unused if path in unused]
        return [
            *note_places(NO_REASONING, self._without_reasoning),
            *note_places(REASONING_AS_TEXT, self._with_text_reasoning),
            *note_places(cut, self.truncated),
            *note_places(
                f"Skipped because no response starts within {length} tokens", self._skipped
            ),
            *note_places(f"{HAS_MARKERS}, which {reading}", self._with_markers),
            *note_fields(LEFT_OUT, fields),
        ]

    def _add_all(self) -> None:
        """Render each batch while the tokenizer, which releases the GIL, encodes the one before."""
        with ThreadPoolExecutor(1, "tokenizer") as pool:
            previous = pool.submit(lambda: None)
            for batch in self._batches():
                previous.result()
                if batch[0][0].messages:
                    previous = pool.submit(self._add_batch, batch)
                else:  # In another thread, a long text could not be interrupted.
                    self._add_batch(batch)
            previous.result()

    def _batches(self) -> Iterator[list[tuple[Chat, str, list[Span]]]]:
        """Yield batches of either conversations or texts. A long text is alone in its batch."""
        batch: list[tuple[Chat, str, list[Span]]] = []
        num_chars = 0
        for written in self._chats:
            self._advance(0 if self._is_long(written) else size_of(written))
            chat = self._with_trainable_reasoning(self._escaped(written))
            for text, spans in self._render(chat):
                num_chars += len(text)
                if batch and (num_chars > BATCH_CHARS or bool(spans) != bool(batch[0][2])):
                    yield batch
                    batch = []
                    num_chars = len(text)
                batch.append((chat, text, spans))
        yield batch

    def _escaped(self, chat: Chat) -> Chat:
        if not chat.messages or not self._markers.occur_in([chat.messages, chat.tools]):
            return chat
        messages, tools = self._markers.escaped(chat.messages, chat.tools)
        if (messages, tools) != ([*chat.messages], chat.tools and [*chat.tools]):
            self._with_markers.append(chat.place)
        return replace(chat, messages=messages, tools=tools) if self._endings else chat

    def _with_trainable_reasoning(self, chat: Chat) -> Chat:
        """Move reasoning into the text of the responses, unless the template has a place for it."""
        messages = [*map(with_reasoning_in_text, chat.messages)]
        if self._options.data_version < 5 or messages == [*chat.messages] or self._can_think:
            return chat
        self._with_text_reasoning.append(chat.place)
        return replace(chat, messages=messages)

    @cached_property
    def _can_think(self) -> bool:
        assert self._endings is not None
        return can_think(self._template, self._endings)

    @cached_property
    def _markers(self) -> Markers:
        return Markers.of(self._tokenizer)

    def _is_long(self, chat: Chat) -> bool:
        return len(chat.text) > BATCH_CHARS and self._has_offsets

    def _render(self, chat: Chat) -> list[tuple[str, list[Span]]]:
        if not chat.messages:
            return [(chat.text, [])]
        if has_images := self._vision and images_of(chat.messages):  # The text decides the notes.
            chat = replace(chat, messages=[without_fields(m, [IMAGES]) for m in chat.messages])
        with naming_place(chat.place):
            rendered = render_chat(self._turns, chat)
        self._fields.check(chat, rendered)
        if rendered.lacks_reasoning:
            self._without_reasoning.append(chat.place)
        return rendered.texts[:1] if has_images else rendered.texts

    def _add_batch(self, batch: list[tuple[Chat, str, list[Span]]]) -> None:
        first = batch[0][0]
        if self._is_long(first):
            with naming_place(first.place):
                tokens = tokenize_long_text(self._tokenizer, first.text, self._advance)
            self._add_text(first, tokens)
            return
        texts = [text for _, text, _ in batch]
        encoded = self._tokenizer(texts, add_special_tokens=not first.messages, **_OPTIONS)
        for row, (chat, text, spans) in enumerate(batch):
            ids = encoded["input_ids"][row]
            if not spans:
                self._add_text(chat, np.array(ids, np.int32))
                continue
            encoding = encoded.encodings[row] if self._has_offsets else None
            with naming_place(chat.place):
                if has_breaks(text):
                    ids = encode(self._tokenizer, text)
                    encoding = None
                examples = self._examples(chat, EncodedText(text, ids, encoding), spans)
            for example in examples:
                self._add_conversation(chat, example)

    def _examples(self, chat: Chat, encoded: EncodedText, spans: list[Span]) -> list[ExampleTokens]:
        if self._vision and images_of(chat.messages):
            return [*image_examples(chat, self._image_turns, self._labeller, self._vision)]
        return [ExampleTokens(*each) for each in self._labeller.examples(encoded, spans)]

    @cached_property
    def _image_turns(self) -> Turns:
        assert self._vision is not None
        assert self._endings is not None
        return ServedTurns(image_template(self._template, self._vision), self._endings)

    def _add_conversation(self, chat: Chat, example: ExampleTokens) -> None:
        ids, is_label, prompt = example
        if not self._options.truncates and is_label[self._max_length :].any():
            self._too_long[chat.place] = int(is_label.nonzero()[0][-1]) + 1
            return
        trained = is_label[1 : self._max_length].nonzero()[0]
        if len(trained) == 0:
            self._skipped.append(chat.place)
            return
        if self._options.truncates and len(ids) > self._max_length:
            self.truncated.append(chat.place)
        if not self.records or self.records[-1][0] is not chat:
            self.records.append((chat, []))
        end = trained[-1] + 2  # Tokens after the last label would only cost time.
        self.records[-1][1].append(ExampleTokens(ids[:end].copy(), is_label[:end].copy(), prompt))

    def _add_text(self, chat: Chat, ids: NDArray[np.int32]) -> None:
        """Split a text into pieces that overlap by one token, so that each token is predicted."""
        if (eos := self._tokenizer.eos_token_id) is not None and ids[-1:].tolist() != [eos]:
            ids = np.append(ids, np.int32(eos))
        if len(ids) < 2:
            raise JobError(f"{chat.place.capitalize()}: The text has only one token. Remove it.")
        length = self._max_length
        is_short = len(self._chats) > 1 and len(ids) <= MAX_WHOLE_TEXT_TOKENS
        if not (self._options.truncates or is_short):
            length = min(length, USUAL_TOKENS)
        for start in range(0, len(ids) - 1, length - 1):
            piece = ids[start : start + length]
            self.records.append((chat, [ExampleTokens(piece, np.ones(len(piece), np.bool_))]))


def describe_too_long(lengths: Mapping[str, int], context: int) -> str:
    """Return the error for records that exceed the model's context, given their lengths."""
    first, *others = lengths
    problem = (
        f"{first.capitalize()}: The record needs {lengths[first]:,} tokens, but the model's "
        f"context has {context:,}. Shorten or remove it, or choose a model with a longer context. "
        f"To train on what fits, pass --max-length {context}."
    )
    return " ".join([problem, *note_places(f"{len(others):,} more are too long", others)])


def size_of(chat: Chat) -> int:
    """Return the characters of a record, in which progress is counted."""
    return len(chat.text) + sum(len(message["content"]) for message in chat.messages)


@contextmanager
def naming_place(place: str) -> Iterator[None]:
    """Name a record's place in every error about it."""
    try:
        yield
    except JobError as error:
        raise JobError(f"{place.capitalize()}: {error}") from None

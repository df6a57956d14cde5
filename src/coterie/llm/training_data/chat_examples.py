"""Tokenizes conversations and texts into training examples, and holds out a validation split."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import date
from functools import cached_property, partial
from itertools import compress, groupby, pairwise
from pathlib import Path
from typing import Any, NotRequired, TypedDict

import numpy as np
from numpy.typing import NDArray

from coterie.config.chat_options import DEFAULT_OPTIONS, SYSTEM_PROMPT, ChatOptions
from coterie.config.language_model import LanguageModelSpec
from coterie.data.files.data_file import DataFile
from coterie.data.files.sources import Data, DataSource, files_of, reading
from coterie.data.pretrained.base_model import locate
from coterie.data.pretrained.chat_settings import add_processor_template, stop_token_ids
from coterie.data.progress import progress
from coterie.data.samples.held_out import Mask, Samples, note_left_out, note_overlap, unseen
from coterie.data.samples.split import find_groups
from coterie.errors import JobError
from coterie.llm.chat.chat_template import PLAIN_TEMPLATE, ChatTemplate, check_messages
from coterie.llm.chat.escaped_text import without_breaks
from coterie.llm.chat.image_inputs import job_vision
from coterie.llm.chat.image_parts import read_image, with_urls
from coterie.llm.chat.template_options import Options, bind_options, check_options, describe
from coterie.llm.training_data.chat_endings import Endings
from coterie.llm.training_data.chat_responses import ServedTurns
from coterie.llm.training_data.chat_tokens import Record, TokenizedFile, naming_place, size_of
from coterie.llm.training_data.chats import Chat, check_size, read_chats
from coterie.llm.training_data.choose_options import choose_options, sample_responses
from coterie.llm.training_data.former_rendering import FormerTurns
from coterie.llm.training_data.image_examples import file_stamps
from coterie.llm.training_data.token_cache import Arrays, cached_arrays
from coterie.llm.training_data.validation_split import (
    NOTHING_HELD_OUT_NOTE,
    identify,
    inputs_of,
    scored_records,
    split_records,
)

IGNORED = -100  # the label of a token that is not trained on
TRAINED, HELD_OUT, LEFT_OUT = range(3)  # the sides of a split


class Example(TypedDict):
    """An unpadded sequence. Its labels are not shifted, and at least one of them is trained on."""

    input_ids: NDArray[np.int64]
    labels: NDArray[np.int64]
    prompt: NotRequired[str]  # This and the next two are present if the example has images.
    images: NotRequired[Sequence[str | bytes]]  # full paths, data URLs or the contents of files
    images_digest: NotRequired[str]


@dataclass(frozen=True)
class ChatExamples:
    """The examples of a job, with warnings for the user."""

    train: list[Example]
    validation: list[Example]
    notes: tuple[str, ...]
    num_truncated: int
    sample: Chat  # the first held-out record, for comparing responses before and after training
    template_options: Options = field(default_factory=dict)  # those of the job and the chosen ones
    choice: tuple[str, ...] = ()  # a sentence about the chosen options, if there are any

    @property
    def num_tokens(self) -> int:
        """The number of tokens in the training examples, including those of prompts."""
        return sum(len(example["input_ids"]) for example in self.train)

    @property
    def longest_tokens(self) -> int:
        """The length of the longest example."""
        return max(len(example["input_ids"]) for example in (*self.train, *self.validation))


def load_job_examples(
    spec: LanguageModelSpec, root: str | Path, tokenizer: Any, max_length: int
) -> ChatExamples:
    """Call `load_examples` with the keys of a job."""
    train = DataSource.of(spec.train, root).read_as(spec.encoding)
    given = spec.validation
    validation = (
        DataSource.of(given, root).read_as(spec.encoding)
        if isinstance(given, str | list)
        else given
    )
    options = replace(spec.chat_options, vision=job_vision(spec, root))
    model = locate(spec, root)
    if not options.has_former_prompts:
        add_processor_template(tokenizer, *model)
    return load_examples(
        train,
        tokenizer,
        max_length,
        validation,
        options,
        spec.template_options,
        stop_token_ids(*model),
    )


def load_examples(
    path: Data,
    tokenizer: Any,
    max_length: int,
    validation: float | Data | None = None,
    options: ChatOptions = DEFAULT_OPTIONS,
    template_options: Options | None = None,
    stop_ids: Collection[int] = (),
) -> ChatExamples:
    """Read and tokenize a file, and split it in the same way on every machine, with a cache.

    The tokenizer is left with the template that the model is trained on. That is its own, bound to
    `template_options` and to those chosen for the data, or else `PLAIN_TEMPLATE`.

    `validation` is the fraction of the records to hold out, or a file of validation records. By
    default, 5 % are held out, but at most 200. `stop_ids` are those of the generation config.

    Raises:
        JobError: If a file cannot be read, has a bad record, or has nothing to train on.
    """
    check_options(tokenizer, given := dict(template_options or {}))
    files = files_of(path)
    num_train_files = len(files)
    fraction = None if isinstance(validation, Data) else validation
    if isinstance(validation, Data):
        files = [*files, *files_of(validation)]
    reader = ChatReader(files, tokenizer, max_length, _dated(options, tokenizer), stop_ids, given)
    settings = [max_length, num_train_files, fraction, asdict(reader.options), sorted(stop_ids)]
    compute = partial(reader.split, num_train_files, fraction)
    cached = partial(
        cached_arrays, files, tokenizer, is_current=partial(reader.is_current, fraction)
    )
    arrays = cached([*settings, sorted(given.items())], compute)
    about = _decoded(arrays["about"])
    examples = _examples(arrays)
    if (used := about["template_options"]) != given:  # `finetune` writes them into its job.
        cached([*settings, sorted(used.items())], lambda: arrays)
    if given.get(SYSTEM_PROMPT) and not about["has_conversations"]:
        raise JobError(
            "A system prompt needs conversations, but the data has only texts. Remove it."
        )
    if about["has_conversations"] and not tokenizer.chat_template:
        tokenizer.chat_template = PLAIN_TEMPLATE
    bind_options(tokenizer, used)
    return ChatExamples(
        examples[: about["num_train"]],
        examples[about["num_train"] :],
        tuple(f"{path if n is None else files[n]}: {note}" for n, note in about["notes"]),
        about["num_truncated"],
        _restored(Chat(**about["sample"])),
        used,
        describe_choice({name: value for name, value in used.items() if name not in given}),
    )


def tokenize_file(
    path: Data,
    tokenizer: Any,
    max_length: int,
    options: ChatOptions = DEFAULT_OPTIONS,
    stop_ids: Collection[int] = (),
) -> tuple[list[Example], list[str]]:
    """Return all examples of a file with the tokenizer's template as it is, and warnings."""
    files = files_of(path)
    reader = ChatReader(files, tokenizer, max_length, options, stop_ids)
    examples = _examples(_joined(reader.read_bounded()))
    return examples, [f"{path if n is None else files[n]}: {note}" for n, note in reader.notes]


def _dated(options: ChatOptions, tokenizer: Any) -> ChatOptions:
    """Keep the date only if the template can read it, so that other tokens stay in the cache."""
    is_read = "strftime_now" in str(tokenizer.chat_template)
    return replace(
        options, template_date=options.template_date or date.today() if is_read else None
    )


def describe_choice(chosen: Options) -> tuple[str, ...]:
    """Return a sentence about the template's options that were chosen for the data, if any."""
    text = (
        f"The chat template gets {describe(chosen)} in training and serving, because the data's "
        "responses then follow the prompt. Override that with --template-option, or with "
        "`task.template_options` in the job."
    )
    return (text,) if chosen else ()


@dataclass
class ChatReader:
    """Tokenizes files, and collects the warnings about them."""

    files: Sequence[DataFile]
    tokenizer: Any
    max_length: int
    options: ChatOptions
    stop_ids: Collection[int]
    template_options: Options = field(default_factory=dict)
    # Notes have the number of their file, because another job may reach it by another path.
    notes: list[tuple[int | None, str]] = field(default_factory=list)
    num_truncated: int = 0
    has_conversations: bool = False

    @property
    def template(self) -> ChatTemplate:
        return ChatTemplate(self.tokenizer, self.template_options, self.options.template_date)

    @cached_property
    def endings(self) -> Endings:
        return Endings(self.template, self.stop_ids)

    def read(self, numbers: range, is_training: bool = False) -> list[Record]:
        return self._tokenize(self._read_chats(numbers, is_training), is_training)

    def read_bounded(self) -> list[Record]:
        """Read all files, and limit the size of their records even in `data_version` 1."""
        contents = self._read_chats(range(len(self.files)), is_training=False)
        for number, chats in contents.items():
            with reading(self.files[number]):
                for chat in chats:
                    with naming_place(chat.place):
                        check_size(chat)
        return self._tokenize(contents, is_training=False)

    def by_record(self) -> list[list[Example]]:
        """Return the examples of each record, if it has any, with the template as it is."""
        examples: dict[tuple[int, str], list[Example]] = {}
        for number, chats in self._read_chats(range(len(self.files)), True).items():
            examples |= {(number, chat.place): [] for chat in chats}
            for each in self._tokenize({number: chats}, is_training=False):
                examples[number, each[0].place] += _examples(_joined([each]))
        return [*examples.values()]

    def choose_template(self) -> None:
        """Suit the template to the files, or without any to responses that have no reasoning."""
        turns = check_messages([{"role": role, "content": "Hi"} for role in ("user", "assistant")])
        contents = self._read_chats(range(len(self.files)), True) or {0: [Chat("", turns)]}
        self._prepare_template(contents, is_training=True)

    def _prepare_template(self, contents: dict[int, list[Chat]], is_training: bool) -> None:
        if conversations := [c for chats in contents.values() for c in chats if c.messages]:
            self.has_conversations = True
            self.tokenizer.chat_template = self.tokenizer.chat_template or PLAIN_TEMPLATE
            if is_training:
                self._suit_template(conversations)

    def _tokenize(self, contents: dict[int, list[Chat]], is_training: bool) -> list[Record]:
        self._prepare_template(contents, is_training)
        records: list[Record] = []
        for number, chats in contents.items():
            path, endings = (
                self.files[number],
                None if self.options.has_former_prompts else self.endings,
            )
            size = sum(map(size_of, chats))
            with reading(path), progress(f"Tokenizing {path}", size) as advance:
                data = TokenizedFile(
                    chats, self.template, endings, self.max_length, advance, self.options
                )
            records += data.records
            self.notes += [(number, note) for note in data.notes()]
            self.num_truncated += len(data.truncated)
        return records

    def _read_chats(self, numbers: range, is_training: bool) -> dict[int, list[Chat]]:
        contents: dict[int, list[Chat]] = {}
        for number in numbers:
            is_required = number == numbers[-1] and not contents
            chats, notes = read_chats(self.files[number], self.options, is_training, is_required)
            self.notes += [(number, note) for note in notes]
            if chats:
                contents[number] = chats
        return contents

    def _suit_template(self, chats: Sequence[Chat]) -> None:
        """Choose the template's options. A former `data_version` only gets a warning instead."""
        chosen = choose_options(self.template, self.endings, chats)
        if not self.options.has_former_prompts:
            self.template_options = {**self.template_options, **chosen}
            return
        former = FormerTurns(self.template)
        served = ServedTurns(self.template, self.endings)
        with suppress(JobError):  # Tokenizing reports it, with the place of the record.
            if chosen or any(former(*each) != served(*each) for each in sample_responses(chats)):
                note = (
                    "With this chat template, responses are not trained as the model is served. "
                    "Set `task.data_version` to 5 in a new run."
                )
                self.notes.append((None, note))

    def split(self, num_train_files: int, fraction: float | None) -> Arrays:
        """Read all files, and return the training examples followed by the held-out ones."""
        train = self.read(range(num_train_files), is_training=True)
        given = self.read(range(num_train_files, len(self.files)))
        records = [*train, *given]
        identities = self._identities(records, len(train))
        sides = self._sides(identities, fraction)
        train, held_out = ([*compress(records, sides == side)] for side in (TRAINED, HELD_OUT))
        notes = []
        if given:
            is_scored = sides[len(train) :] == HELD_OUT
            if self.options.splits_by_content:
                is_scored = _without_trained(is_scored, train, given)
            held_out = [*compress(given, is_scored)]
            notes = note_left_out(is_scored, "records")
        if not held_out:
            notes.append(NOTHING_HELD_OUT_NOTE)
            held_out = [train[n] for n in scored_records(len(train))]
        elif given or self.options.data_version == 1:
            known = set(map(_key, train))
            notes += note_overlap([_key(each) in known for each in held_out], "records")
        self.notes += [(None, note) for note in notes]
        sample, (tokens, *_) = held_out[0]
        if not sample.messages:
            text = self.tokenizer.decode(tokens.ids, skip_special_tokens=True)
            sample = Chat(sample.place, text=text)
        about = {
            "num_train": sum(len(examples) for _, examples in train),
            "notes": self.notes,
            "num_truncated": self.num_truncated,
            "has_conversations": self.has_conversations,
            "sample": _as_written(sample),
            "template_options": self.template_options,
        }
        arrays = {**_joined([*train, *held_out]), "about": _encoded(about)}
        arrays |= {**identities, "sides": sides}
        return {**arrays, "image_files": _encoded(self._image_files(arrays))}

    def is_current(self, fraction: float | None, arrays: Arrays) -> bool:
        """Check that cached examples have the images that the files name, and this run's split."""
        if _decoded(arrays["image_files"]) != self._image_files(arrays):
            return False
        return np.array_equal(arrays["sides"], self._sides(arrays, fraction))

    def _image_files(self, arrays: Arrays) -> list[Any]:
        stamps = file_stamps([*_decoded(arrays["images"]).values()], self.options.vision)
        return stamps and [[str(file.path.absolute().parent) for file in self.files], stamps]

    def _sides(self, identities: Arrays, fraction: float | None) -> NDArray[np.int8]:
        """Return whether each record is trained on, held out or left out, and record the split."""
        keys_S, groups_S, num = (identities[name] for name in ("keys", "groups", "num_records"))
        samples = Samples(keys_S[:num], groups_S[:num])
        if num < len(keys_S):
            is_scored = unseen(samples, Samples(keys_S[num:], groups_S[num:]))
            is_scored |= not self.options.splits_by_content
            sides = np.where(is_scored, HELD_OUT, LEFT_OUT)
            return np.concatenate([np.full(num, TRAINED), sides]).astype(np.int8)
        former_keys = None if self.options.splits_by_content else identities["former"].tolist()
        is_held = split_records(samples, fraction, former_keys)
        return np.where(is_held, HELD_OUT, TRAINED).astype(np.int8)

    def _identities(self, records: Sequence[Record], num_train: int) -> Arrays:
        """Return all that the split needs, so that a cached one is checked without the files."""
        samples = identify(*zip(*_contents(records), strict=True))
        former = np.arange(num_train)
        if self.options.data_version > 1 and not self.options.splits_by_content:
            former = find_groups(map(_key, records[:num_train]))
        keys = {"keys": samples.keys_S, "groups": samples.groups_S}
        return {**keys, "former": former, "num_records": np.array(num_train)}


def _without_trained(is_scored_S: Mask, train: Sequence[Record], given: Sequence[Record]) -> Mask:
    """Score no record that the model reads as one that it is trained on.

    The exception is a user who names the training data itself, to see how well the model fits it.
    """
    known = set(map(_key, train))
    keys = [*map(_key, given)]
    if set(keys) == known:
        return is_scored_S
    is_new_S: Mask = is_scored_S & [key not in known for key in keys]
    if not is_new_S.any():
        raise JobError(
            "The model is trained on every validation record, so they cannot score it. Name a file "
            "with other records, or hold some out with --validation 0.1."
        )
    return is_new_S


def _contents(records: Sequence[Record]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the inputs and the outputs of each record. All pieces of a text have it as inputs."""
    for _, pieces in groupby(records, lambda record: id(record[0])):
        inputs = b""
        for chat, examples in pieces:
            if not inputs:
                images = "".join(each.prompt.digest for each in examples[-1:] if each.prompt)
                inputs = inputs_of(chat.messages or chat.text) + images.encode()
            responses = [(each["content"], each.get("tool_calls")) for each in chat.messages]
            written = json.dumps(responses, default=str).encode()
            yield inputs, written if chat.messages else examples[0].ids.tobytes()


def _key(record: Record) -> bytes:
    """Identify a record by what the model sees, so that its form and its ID do not matter."""
    images = "".join(tokens.prompt.digest for tokens in record[1] if tokens.prompt).encode()
    return hashlib.sha256(b"".join(tokens.ids.tobytes() for tokens in record[1]) + images).digest()


def _as_written(sample: Chat) -> Any:
    values = asdict(replace(sample, messages=[*map(with_urls, sample.messages)]))
    return json.loads(without_breaks(json.dumps(values, default=str)))


def _restored(sample: Chat) -> Chat:
    return replace(sample, messages=check_messages(sample.messages)) if sample.messages else sample


def _encoded(value: object) -> NDArray[np.uint8]:
    return np.frombuffer(json.dumps(value, default=str).encode(), np.uint8)


def _decoded(array: NDArray[np.uint8]) -> Any:
    return json.loads(array.tobytes())


def _joined(records: Sequence[Record]) -> Arrays:
    examples = [tokens for _, each in records for tokens in each]
    return {
        "ids": np.concatenate([tokens.ids for tokens in examples]),
        "is_label": np.concatenate([tokens.is_label for tokens in examples]),
        "bounds": np.cumsum([0, *(len(tokens.ids) for tokens in examples)]),
        "images": _encoded({n: each.prompt for n, each in enumerate(examples) if each.prompt}),
    }


def _examples(arrays: Arrays) -> list[Example]:
    ids = arrays["ids"].astype(np.int64)
    is_label = arrays["is_label"]
    labels = ids if is_label.all() else np.where(is_label, ids, IGNORED)
    bounds = pairwise(arrays["bounds"].tolist())
    examples = [Example(input_ids=ids[a:b], labels=labels[a:b]) for a, b in bounds]
    for number, (text, urls, digest) in _decoded(arrays["images"]).items():
        examples[int(number)].update({"prompt": text, "images": urls, "images_digest": digest})
    return examples


def image_files(example: Example) -> list[bytes]:
    """Return the contents of an example's images."""
    images = example.get("images", ())
    return [each if isinstance(each, bytes) else read_image(each, Path()) for each in images]

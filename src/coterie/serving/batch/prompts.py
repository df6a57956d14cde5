"""Reads prompts in the forms of fine-tuning data, and the requests of OpenAI's batch files."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

from coterie.config.chat_options import ChatOptions
from coterie.data.files.broken_records import is_json
from coterie.data.files.data_file import DataFile
from coterie.data.files.pieces import DOCUMENTS, Indivisible, Piece, is_large, pieces_of
from coterie.data.files.sources import reading
from coterie.data.files.table_folder import is_image_folder
from coterie.data.samples.arrays import as_objects
from coterie.data.samples.images import IMAGES
from coterie.data.samples.sample_files import warn
from coterie.errors import JobError
from coterie.llm.chat.image_parts import image_path, images_of, is_path, read_image, with_urls
from coterie.llm.training_data.chat_forms import CONVERSATIONS, PROMPTS, are_messages, field_name
from coterie.llm.training_data.chat_records import Records, read_records
from coterie.llm.training_data.chat_tokens import naming_place
from coterie.llm.training_data.chats import Chat, header_forms, parse_prompts
from coterie.llm.training_data.image_records import IMAGE_FIELDS, NO_PROMPT, lists_images
from coterie.llm.training_data.record_parser import note_fields, note_places
from coterie.serving.batch.ids import IdColumn, plain_id
from coterie.serving.batch.messages import CHAT, REQUEST, ModelInfo
from coterie.serving.batch.spool import ID, PLACE
from coterie.serving.models.model import Arrays

API_PATHS = ("/v1/chat/completions", "/v1/completions", "/v1/responses", "/v1/embeddings")
CUSTOM_ID = "custom_id"
MAX_TRIED_ROWS = 100
ANSWERED = (
    "The assistant's final message is left out, and the model writes its own. To have such a "
    "message continued, put the chat into an OpenAI batch file"
)


@dataclass(frozen=True)
class PromptReader:
    """Reads each record as a chat without its final response, or as a request."""

    options: ChatOptions
    id_column: IdColumn
    has_requests: bool = False

    def read(self, file: DataFile) -> Arrays:
        (records, notes), unused = _read(file, self.options), dict[str, Any]()
        rows: list[tuple[Any, Any, str]] = []
        answered: list[str] = []
        for (place, record), row_id in zip(records, self._ids(file, records), strict=True):
            with reading(file), naming_place(place):
                labels = row_id, f"{file}: {file.renumbered(place).title()}"
                if self.has_requests:
                    rows.append((_request(record), *labels))
                    continue
                for chat, fields in parse_prompts(place, record, self.options, answered):
                    rows.append((_with_images(chat, file.path.parent), *labels))
                    unused |= fields
        if not rows:
            raise JobError(f"{file} has no records. Add some, or leave the file out.")
        unused.pop(field_name(self.id_column.name), None)
        notes += note_places(ANSWERED, answered)
        warn(file, notes + note_fields("These fields are not part of the prompts", unused))
        names = REQUEST if self.has_requests else CHAT, ID, PLACE
        return dict(zip(names, map(as_objects, zip(*rows, strict=True)), strict=True))

    def ids(self, file: DataFile) -> Sequence[Any]:
        return self._ids(file, _read(file, self.options)[0])

    def _ids(self, file: DataFile, records: Records) -> list[Any]:
        if self.id_column.arrow_type is not None:
            return self.id_column.read_parquet(file)
        ids = []
        for place, record in records:
            with reading(file), naming_place(place):
                ids.append(_id_of(record, self.id_column.name))
        return ids

    def pieces(self, file: DataFile) -> Iterator[Piece]:
        for piece in pieces_of(file, (), are_texts=True):
            if file.suffix == ".json" and any(map(_is_message, piece.rows)):
                raise Indivisible  # The whole list is one chat.
            yield piece


def _is_message(record: str) -> bool:
    return is_json(record) and are_messages([json.loads(record)])


def prompt_reader(
    files: Sequence[DataFile], model: ModelInfo, options: ChatOptions, id_column: IdColumn
) -> PromptReader | None:
    """Return the reader for these files, or None if they hold other samples, such as texts."""
    for file in files if model.vision else ():
        _check_images(file, options, model.columns)
    if model.columns or not (model.is_language_model or files[0].path.is_file()):
        return None
    with reading(files[0]):
        if not (model.is_language_model or files[0].mentions(CUSTOM_ID.encode())):
            return None
    for file in files if model.is_language_model else files[:1]:
        records = _first_records(file, options)
        if any(isinstance(r, dict) and r.keys() >= {CUSTOM_ID, "url", "body"} for _, r in records):
            return PromptReader(options, IdColumn(CUSTOM_ID), has_requests=True)
        if model.is_language_model and _has_prompts(records, options):
            return PromptReader(options, id_column)
    return None


def _first_records(file: DataFile, options: ChatOptions) -> Records:
    """Return readable records from the top of a file, or none if it has another form."""
    read = partial(_read, options=options)
    if file.suffix in DOCUMENTS:
        with suppress(JobError):
            return read(file)[0]
    with suppress(Indivisible, JobError, OSError):
        for piece in islice(pieces_of(file, (), are_texts=True), 1):
            parts = (part for _, part in islice(piece.isolate(read), MAX_TRIED_ROWS))
            records = [each for part in parts if isinstance(part, tuple) for each in part[0]]
            if records or is_large(file):
                return records
    with suppress(JobError):
        return read(file)[0]
    return []


def _check_images(file: DataFile, options: ChatOptions, columns: Sequence[str]) -> None:
    """Refuse images without prompts, and warn about those that `columns` leaves out."""
    if file.suffix in IMAGES or is_image_folder(file.path):
        raise JobError(f"{file}: {NO_PROMPT}")
    if columns and any(lists_images(each, options) for _, each in _first_records(file, options)):
        note = (
            "The images are not used, because `columns` selects only texts. To use them, name the "
            "column of the texts `prompt`, and remove `columns`."
        )
        warn(file, [note])


def _read(file: DataFile, options: ChatOptions) -> tuple[Records, list[str]]:
    names = [*_prompt_names(options), *(IMAGE_FIELDS if options.vision else ())]
    forms = [*header_forms(options), *((name,) for name in names)]
    with reading(file):
        return read_records(file, forms)


def _prompt_names(options: ChatOptions) -> list[str]:
    own = [field_name(name) for role, name in options.columns.items() if role != "response"]
    return [*own, *CONVERSATIONS, *PROMPTS]


def _has_prompts(records: Records, options: ChatOptions) -> bool:
    """Check for a chat. A `text` or an `input` that is not part of one is a plain text."""
    prompts = set(_prompt_names(options)) - {"input"}
    forms = [form for form in header_forms(options) if form != ("text",)]
    for role in ("prompt", "messages", "text"):
        if role in options.columns:
            forms.append((field_name(options.columns[role]),))
    for _, record in records:
        if (isinstance(record, list) and are_messages(record)) or lists_images(record, options):
            return True
        names = {*map(field_name, record)} if isinstance(record, dict) else set()
        if any(map(names.issuperset, forms)) or (names & prompts and "text" not in names):
            return True
    return False


def _id_of(record: object, column: str) -> Any:
    if not column:
        return ""
    for name, value in record.items() if isinstance(record, dict) else ():
        if field_name(name) == field_name(column):
            return plain_id(value)
    raise JobError(f"The record has no field `{column}`. Add it, or correct --id.")


def _with_images(chat: Chat, folder: Path) -> list[Any]:
    """Return a chat as JSON, and the files of its images, which travel with it."""
    files = {}
    for url in (image["url"] for image in images_of(chat.messages)):
        read_image(url, folder)
        if is_path(url):
            files[url] = image_path(url, folder)
    return [
        json.dumps([[*map(with_urls, chat.messages)], chat.tools, chat.text], default=str),
        files,
    ]


def _request(record: Any) -> str:
    if record.get("url") not in API_PATHS or not isinstance(record.get("body"), dict):
        raise JobError(
            f"A request needs a `body`, and a `url` among {', '.join(API_PATHS)}. Add them."
        )
    body = {key: value for key, value in record["body"].items() if not key.startswith("stream")}
    return json.dumps([record["url"], body], default=str)

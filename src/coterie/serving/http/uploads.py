"""Reads the files from a `multipart/form-data` request, as `curl -F` and HTML forms send them."""

from __future__ import annotations

import re
from dataclasses import dataclass
from email.message import Message
from email.parser import HeaderParser

import orjson

from coterie.data.samples.arrays import as_objects
from coterie.serving.http.response import Refusal
from coterie.serving.models.model import Arrays, ServedModel
from coterie.serving.models.results_model import (
    sample_warnings,
)
from coterie.serving.outputs.class_predictions import describe_outputs
from coterie.serving.rows import batch_axes, rows_first

MAX_FILES = 1024
MAX_HEADER_BYTES = 8192  # of one file
LINE_END = b"\r\n"
HOW_TO_SEND = "Send each image as a file, as with curl -F image=@photo.jpg."


@dataclass(frozen=True)
class Upload:
    """The names of the uploaded files, and their contents as a batch."""

    names: list[str]
    inputs: Arrays


def is_upload(content_type: bytes) -> bool:
    """Check whether a Content-Type header announces a form with files."""
    return content_type.lower().startswith(b"multipart/form-data")


def read_upload(content_type: bytes, body: bytes, model: ServedModel) -> Upload:
    """Read every part of a form as an image or an audio file, or raise `Refusal`."""
    if [spec.content for spec in model.inputs] not in (["image"], ["audio"]):
        raise Refusal(
            415,
            f'{model.name} does not read image files. Send JSON such as {{"instances": [...]}}.',
        )
    if not (parts := read_form(content_type, body)):
        raise Refusal(400, f"The form has no files. {HOW_TO_SEND}")
    fields, names, contents = zip(*parts, strict=True)
    if None in names:
        field = fields[names.index(None)]
        raise Refusal(400, f"The field {field!r:.60} is not a file. {HOW_TO_SEND}")
    return Upload([*names], {model.inputs[0].name: as_objects(contents)})


def read_form(content_type: bytes, body: bytes) -> list[tuple[str, str | None, bytes]]:
    """Return the field, the file name and the content of each part."""
    return [*map(_read_part, _split_parts(content_type, body))]


def write_upload_predictions(upload: Upload, outputs: Arrays, model: ServedModel) -> bytes:
    """Write one object for each file, with the fields that `coterie predict` gives it."""
    axes = batch_axes(model)
    by_row = {}
    for name, array in outputs.items():
        if (rows := rows_first(array, axes.get(name, 0), len(upload.names))) is None:
            raise Refusal(
                400,
                f"The output {name!r} does not have a row for each file. Send one file at a time.",
            )
        by_row[name] = rows
    found = describe_outputs(by_row, model.class_names, getattr(model, "logits", frozenset()))
    named = [{"file": name, **each} for name, each in zip(upload.names, found, strict=True)]
    return orjson.dumps({"predictions": named, **sample_warnings(outputs)})


def _split_parts(content_type: bytes, body: bytes) -> list[bytes]:
    """Return what lies between the boundaries (RFC 2046, section 5.1.1)."""
    header = Message()
    header["content-type"] = content_type.decode("latin-1")
    if not (boundary := header.get_boundary()):
        raise Refusal(400, "The Content-Type has no boundary. Let your client set that header.")
    delimiter = LINE_END + b"--" + boundary.encode("latin-1", errors="replace")
    _, *parts = (LINE_END + body).split(delimiter, MAX_FILES + 2)
    if len(parts) > MAX_FILES + 1:
        raise Refusal(413, f"The form has more than {MAX_FILES} files. Send fewer at a time.")
    if not parts or not parts[-1].startswith(b"--"):
        raise Refusal(400, f"The form does not end with its boundary. {HOW_TO_SEND}")
    return parts[:-1]


def _read_part(part: bytes) -> tuple[str, str | None, bytes]:
    end = part.find(2 * LINE_END, 0, MAX_HEADER_BYTES)
    if end < 0 or not re.match(rb"[ \t]*\r\n", part):
        raise Refusal(400, f"A part of the form has no valid headers. {HOW_TO_SEND}")
    headers = HeaderParser().parsestr(part[:end].lstrip().decode(errors="replace"))
    field = str(headers.get_param("name", "", "content-disposition"))
    return field, headers.get_filename(), part[end + 2 * len(LINE_END) :]

"""Reads the files from a `multipart/form-data` request, as `curl -F` and HTML forms send them."""

from __future__ import annotations

from dataclasses import dataclass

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
LET_CLIENT_WRITE = "Let your client write the form, as with curl -F file=@PATH."
FILE_EXAMPLES = {"image": "image=@photo.jpg", "audio": "audio=@talk.wav"}


@dataclass(frozen=True)
class Upload:
    """The names of the uploaded files, and their contents as a batch."""

    names: list[str]
    inputs: Arrays


def is_upload(content_type: bytes) -> bool:
    """Check whether a Content-Type header announces a form with files."""
    return content_type.lower().startswith(b"multipart/form-data")


def how_to_send(model: ServedModel) -> str:
    """Return the remedy for a `:predict` request whose body has the wrong format."""
    content = model.inputs[0].content
    if len(model.inputs) == 1 and content in FILE_EXAMPLES:
        return f"Send each {content} file in a form, as with curl -F {FILE_EXAMPLES[content]}."
    sample = "..."
    if columns := getattr(model, "columns", ()):
        sample = f"{{{orjson.dumps(columns[0]).decode()}: ..., ...}}"
    return f'Send JSON such as {{"instances": [{sample}]}}, or pass the file to `coterie predict`.'


def read_upload(content_type: bytes, body: bytes, model: ServedModel) -> Upload:
    """Read every part of a form as an image or an audio file, or raise `Refusal`."""
    if [spec.content for spec in model.inputs] not in (["image"], ["audio"]):
        raise Refusal(415, f"{model.name} does not accept files. {how_to_send(model)}")
    remedy = how_to_send(model)
    if not (parts := read_form(content_type, body)):
        raise Refusal(400, f"The form has no files. {remedy}")
    fields, names, contents = zip(*parts, strict=True)
    if None in names:
        field = fields[names.index(None)]
        raise Refusal(400, f"The field {field!r:.60} is not a file. {remedy}")
    return Upload([*names], {model.inputs[0].name: as_objects(contents)})


def read_form(content_type: bytes, body: bytes) -> list[tuple[str, str | None, bytes]]:
    """Return the field, the file name and the content of each part."""
    # Most servers never get a form, and the import would delay their start.
    from python_multipart.exceptions import FormParserError
    from python_multipart.multipart import Field, File, FormParser, parse_options_header

    parts: list[tuple[str, str | None, bytes]] = []
    is_complete = False

    def add_part(field: bytes | None, file_name: str | None, content: bytes) -> None:
        if len(parts) == MAX_FILES:
            raise Refusal(413, f"The form has more than {MAX_FILES} files. Send fewer at a time.")
        parts.append((_as_text(field), file_name, content))

    def on_field(field: Field) -> None:
        add_part(field.field_name, None, field.value or b"")

    def on_file(file: File) -> None:
        file.file_object.seek(0)
        add_part(file.field_name, _as_text(file.file_name), file.file_object.read())

    def on_end() -> None:
        nonlocal is_complete
        is_complete = True

    _, options = parse_options_header(content_type)
    if not (boundary := options.get(b"boundary")):
        raise Refusal(400, "The Content-Type has no boundary. Let your client set that header.")
    try:
        parser = FormParser(
            "multipart/form-data",
            on_field,
            on_file,
            on_end,
            boundary,
            config={"MAX_MEMORY_FILE_SIZE": len(body)},  # Uploads are never written to disk.
        )
        parser.write(bytes(body))
    except FormParserError as error:
        raise Refusal(400, f"The form is not valid ({error!s:.200}). {LET_CLIENT_WRITE}") from None
    if not is_complete:  # The parser would accept a form whose last file is cut off.
        raise Refusal(400, f"The form does not end with its boundary. {LET_CLIENT_WRITE}")
    return parts


def _as_text(name: bytes | None) -> str:
    return (name or b"").decode(errors="replace")


def outputs_by_row(outputs: Arrays, model: ServedModel, num_rows: int) -> Arrays:
    """Move each output's batch axis first, or raise `Refusal` if one has none."""
    axes = batch_axes(model)
    by_row = {}
    for name, array in outputs.items():
        if (rows := rows_first(array, axes.get(name, 0), num_rows)) is None:
            raise Refusal(
                400, f"The output {name!r} does not have a row for each sample. Send one at a time."
            )
        by_row[name] = rows
    return by_row


def write_upload_predictions(upload: Upload, outputs: Arrays, model: ServedModel) -> bytes:
    """Write one object for each file, with the fields that `coterie predict` gives it."""
    by_row = outputs_by_row(outputs, model, len(upload.names))
    found = describe_outputs(by_row, model.class_names, getattr(model, "logits", frozenset()))
    named = [{"file": name, **each} for name, each in zip(upload.names, found, strict=True)]
    return orjson.dumps({"predictions": named, **sample_warnings(outputs)})

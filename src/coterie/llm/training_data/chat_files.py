"""Saves records from memory as JSON Lines, so that they are read like any file of chats."""

from __future__ import annotations

import hashlib
import json
import os
import secrets
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from coterie.config.data_names import is_on_hub
from coterie.errors import JobError
from coterie.llm.chat.image_parts import url_of
from coterie.llm.training_data.chat_records import without_nulls


def file_names(data: object) -> list[str]:
    """Return the files that an argument names, or none if it holds records.

    A list of strings holds texts unless one of them is a file, so that a misspelled name among
    others causes an error.
    """
    if isinstance(data, str | os.PathLike):
        return [os.fspath(data)]
    if not isinstance(data, list | tuple) or not all(isinstance(e, str | Path) for e in data):
        return []
    has_file = any(
        isinstance(e, Path) or is_on_hub(e) or ("." in e and os.path.isfile(e)) for e in data
    )
    return [*map(str, data)] if has_file else []


@contextmanager
def saved_records(data: object, name: str) -> Iterator[Path]:
    """Yield a file in the working directory whose line N has record N.

    The file is named after its content, so that it never replaces the data of another job. A new
    file is removed again if the block raises.
    """
    records = _records(data, name)
    digest = hashlib.sha256()
    draft = Path(f".{name}-{secrets.token_hex(8)}.part")
    try:
        with draft.open("xb") as file:
            for line in map(_line, records):
                digest.update(line)
                file.write(line)
            if not file.tell():
                raise JobError(f"`{name}` is empty. Pass at least one record.")
        path = Path(f"{name}-{digest.hexdigest()[:12]}.jsonl")
        if is_new := not os.path.lexists(path):
            draft.replace(path)
        elif hashlib.sha256(path.read_bytes()).digest() != digest.digest():
            raise JobError(f"{path} was saved for `{name}`, but has been edited. Rename the file.")
    except OSError as error:
        raise JobError(
            f"`{name}` cannot be saved in {Path.cwd()} ({error.strerror}). Use another working "
            "directory."
        ) from None
    finally:
        if draft.exists():
            draft.unlink()
    try:
        yield path
    except BaseException as error:
        if is_new:
            path.unlink(missing_ok=True)
        if isinstance(error, JobError) and path.name in str(error):
            error.add_note(f"The lines of {path} are the records of `{name}`, counted from 1.")
        raise


def _records(data: Any, name: str) -> Iterable[Any]:
    """Return the records of known containers. Others may iterate over names, or never end."""
    if _is_instance(data, "datasets", "Dataset"):
        has_transform = data.format["type"] == "custom"
        rows = data if has_transform else data.with_format(None)
        return ({key: without_nulls(value) for key, value in row.items()} for row in rows)
    if _is_instance(data, "pandas", "DataFrame"):
        if not data.columns.is_unique:
            raise JobError(f"Two columns of `{name}` have the same name. Rename one.")
        return list(data.astype(object).where(data.notna(), None).to_dict("records"))
    if _is_instance(data, "datasets", "DatasetDict"):
        raise JobError(f"`{name}` has the splits {[*map(str, data)]}. Pass one of them.")
    if not isinstance(data, list | tuple):
        raise JobError(
            f"`{name}` is a {type(data).__name__}. Pass a file, a list of records, a "
            "datasets.Dataset or a pandas.DataFrame."
        )
    return data


def _is_instance(data: object, package: str, kind: str) -> bool:
    return isinstance(data, getattr(sys.modules.get(package), kind, ()))


def _line(record: object) -> bytes:
    if isinstance(record, Mapping):
        fields = (f"{_json(str(key))}: {_json(value)}" for key, value in record.items())
        text = f"{{{', '.join(fields)}}}"
    elif isinstance(record, str | list | tuple):
        return _line({"text" if isinstance(record, str) else "messages": record})
    else:
        text = _json(record)
    return f"{text}\n".encode(errors="backslashreplace")


def _json(value: object) -> str:
    try:
        return json.dumps(value, ensure_ascii=False, default=_plain)
    except (TypeError, ValueError, RecursionError) as error:
        # A field such as a date is an error only if training would read it.
        return json.dumps({"not JSON": str(error)})


def _plain(value: Any) -> Any:
    if hasattr(value, "tolist"):
        return value.tolist()
    with suppress(JobError):  # An image may be an object of Pillow, its bytes or its path.
        # In an object, the data URL cannot be mistaken for a text to train on.
        return str(value) if isinstance(value, Path) else {"bytes": url_of(value)}
    raise TypeError(type(value).__name__)

"""Recognizes GGUF files, and finds all their parts on disk or on the Hugging Face Hub."""

from __future__ import annotations

import functools
import os
import re
from collections.abc import Iterable
from pathlib import Path

from coterie.data.pretrained.errors import pretrained_errors
from coterie.data.pretrained.hub.failures import DownloadError
from coterie.data.pretrained.hub.repository import Repository
from coterie.data.pretrained.model_files import download_file, is_hub_name
from coterie.errors import JobError

MAGIC = b"GGUF"
SUFFIX = ".gguf"
PART = re.compile(r"-\d{5}-of-(\d{5})(?=\.gguf$)", re.IGNORECASE)


class UnusableFileError(JobError):
    """A GGUF file that is complete, but that cannot be run."""


def is_gguf(source: str | Path) -> bool:
    """Check whether a source has the suffix or, like the files of Ollama, the content of GGUF."""
    path = os.path.expanduser(source)
    if path.lower().endswith(SUFFIX):
        return not os.path.isdir(path)
    if not os.path.isfile(path) or not os.access(path, os.R_OK):
        return False
    with open(path, "rb") as file:
        return file.read(len(MAGIC)) == MAGIC


def model_name(source: str | Path) -> str:
    """Return the name under which a file is served.

    >>> model_name("models/qwen2.5-q4_0-00001-of-00002.gguf")
    'qwen2.5-q4_0'
    """
    return re.sub(r"(?i)\.gguf$", "", PART.sub("", Path(source).name))


def find_parts(source: str | Path) -> list[Path]:
    """Return the files of a path or of OWNER/REPOSITORY/FILE, which may name any of the parts."""
    *owner_and_name, file = str(source).split("/", 2)
    if isinstance(source, str) and is_hub_name(repository := "/".join(owner_and_name)):
        return [_download(repository, name) for name in _part_names(file)]
    paths = [Path(name) for name in _part_names(os.path.expanduser(source))]
    if missing := [path for path in paths if not os.path.isfile(path)]:
        remedy = (
            f"Put all {len(paths)} parts of the model into one folder."
            if missing != paths
            else "Check the path, or name a file on the Hub as OWNER/REPOSITORY/FILE.gguf."
        )
        raise JobError(f"{missing[0]} does not exist or cannot be accessed. {remedy}")
    return paths


def ask_for_file(place: str | Path, names: Iterable[str], problem: str = "") -> None:
    """Raise a JobError that lists the GGUF files of a folder or a repository, if it has any."""
    if found := sorted({_part_names(name)[0] for name in names if name.lower().endswith(SUFFIX)}):
        raise JobError(
            f"{place} {problem or 'holds GGUF files'}. Name one of these files as {place}/FILE: "
            f"{', '.join(found)}"
        )


def repository_files(repository: str) -> list[str]:
    """Return the names of a repository's files, or none if the Hub cannot be reached."""
    try:
        with pretrained_errors(repository):
            return Repository(repository).listing().files
    except JobError:
        return []


def refuse_gguf(source: str, path: Path) -> None:
    """Raise JobError for a GGUF file where only a model for transformers can be used."""
    if is_gguf(path):
        raise JobError(
            f"{source} is a GGUF file, which this command cannot use. Choose the original model, "
            f"or convert the file with: coterie export {source} --to huggingface"
        )


def _part_names(name: str) -> list[str]:
    count = int(part[1]) if (part := PART.search(name)) else 0
    return [PART.sub(f"-{n + 1:05}-of-{count:05}", name) for n in range(count)] or [name]


@functools.cache
def _download(repository: str, name: str) -> Path:
    try:
        return download_file(repository, None, name)
    except DownloadError:
        raise
    except JobError as error:
        if name not in (names := repository_files(repository)):
            ask_for_file(repository, names, f"has no file {name}")
        raise JobError(f"{repository}/{name} is not a file on this machine. {error}") from error

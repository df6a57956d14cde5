"""Reads the settings for chats that a model stores outside its tokenizer's files."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from coterie.data.pretrained.errors import pretrained_errors
from coterie.data.pretrained.model_files import CONFIG_FILE
from coterie.data.pretrained.prefetch import prefetch
from coterie.errors import JobError


def add_processor_template(tokenizer: Any, source: str, revision: str | None = None) -> None:
    """Give a tokenizer without a chat template that of the model's processor, if there is one."""
    for file in ("chat_template.json", "processor_config.json"):
        if not tokenizer.chat_template:
            template = (_read(source, revision, file) or {}).get("chat_template")
            tokenizer.chat_template = template if isinstance(template, str) else None


def stop_token_ids(source: str, revision: str | None) -> list[int]:
    """Return the end tokens of the generation config that the model is loaded with."""
    settings = _read(source, revision, "generation_config.json")
    if settings is None:
        settings = _read(source, revision, CONFIG_FILE) or {}
        if settings.get("eos_token_id") is None:
            settings = settings.get("text_config") or {}
    return listed_ids(settings.get("eos_token_id"))


def listed_ids(configured: object) -> list[int]:
    """Return the value of `eos_token_id` as a list.

    >>> listed_ids(2), listed_ids([2, 7]), listed_ids(None)
    ([2], [2, 7], [])
    """
    values = configured if isinstance(configured, list) else [configured]
    return [value for value in values if isinstance(value, int)]


def _read(source: str, revision: str | None, file: str) -> dict[str, Any] | None:
    """Return the settings in one of a model's files, or None if it has no such file."""
    path = Path(source, file) if Path(source).is_dir() else _download(source, revision, file)
    if path is None or not path.is_file():
        return None
    try:
        return {**json.loads(path.read_bytes())}
    except OSError, TypeError, ValueError:
        raise JobError(f"{path} cannot be read as a JSON object. Restore the file.") from None


def _download(name: str, revision: str | None, file: str) -> Path | None:
    from huggingface_hub import hf_hub_download, try_to_load_from_cache
    from huggingface_hub.errors import EntryNotFoundError

    with pretrained_errors(name):
        # The cache also remembers absent files, so a stored run opens without the network.
        if (cached := try_to_load_from_cache(name, file, revision=revision)) is not None:
            return Path(cached) if isinstance(cached, str) else None
        if folder := prefetch(name, revision):
            return folder / file
        try:
            return Path(hf_hub_download(name, file, revision=revision))
        except EntryNotFoundError:
            return None

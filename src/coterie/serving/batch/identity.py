"""Describes what decides a batch job's outputs apart from its rows, which a resume checks."""

from __future__ import annotations

import hashlib
from dataclasses import asdict
from pathlib import Path
from typing import Any

from coterie.config.user_code import called_names, read_modules
from coterie.data.pretrained.base_files import base_name
from coterie.data.pretrained.file_digests import file_digest, joined_digest
from coterie.data.pretrained.hub.repository import SHA256
from coterie.data.pretrained.model_files import (
    ADAPTER_FILE,
    model_files,
    read_settings,
    small_files,
)
from coterie.serving.batch.messages import Order
from coterie.serving.loading.source import Source

FILES = "the model's files"


def job_identity(source: Source, step: str, model: str, order: Order) -> dict[str, Any]:
    """Return values whose keys complete the sentence "The finished rows differ in ..."."""
    transform = order.use.get("transform") or ""
    calls = [model, transform.get("call", "") if isinstance(transform, dict) else str(transform)]
    calls += called_names(source.job) if source.job else []
    modules = sorted({call.partition(":")[0] for call in calls if call})
    code = [read_modules(Path(source.find_root([name])), [name]) for name in modules]
    task = source.named_spec and source.named_spec.model_dump(mode="json", exclude_defaults=True)
    paths = _own_files(source, step)
    if source.is_huggingface:
        paths += _base_files(source)
    # A run either holds all weights, or its task pins those of the base model.
    elif name := base_name(source.spec):
        paths += small_files(_folder(source, name)).values()
    if tokenizer := _tokenizer(source, order):
        paths += small_files(_folder(source, tokenizer)).values()
    return {
        FILES: joined_digest(map(_digest, paths)),
        "the model's code": hashlib.sha256(repr([model, code]).encode()).hexdigest(),
        "the run's task": task,
        **{f"the option `{name}`": value for name, value in asdict(order).items()},
    }


def file_stamps(source: Source, step: str, order: Order) -> list[Any]:
    """Return the sizes and times of a model's files, and those of the job's tokenizer."""
    tokenizer = _named_files(source, _tokenizer(source, order))
    return [weights_stamp(source, step), [*map(_stamp, tokenizer)]]


def weights_stamp(source: Source, step: str) -> list[Any]:
    """Return the sizes and times of a model's files, with its tokenizer and its base model."""
    return [*map(_stamp, [*_own_files(source, step), *_base_files(source)])]


def _own_files(source: Source, step: str) -> list[Path]:
    if source.is_huggingface:
        return [*model_files(source.path, with_weights=True).values()]
    return [*source.weights(step).paths]


def _base_files(source: Source) -> list[Path]:
    if source.is_huggingface:
        base = read_settings(source.path / ADAPTER_FILE).get("base_model_name_or_path")
    else:
        base = getattr(source.spec, "model", None)
    return _named_files(source, base)


def _tokenizer(source: Source, order: Order) -> str:
    own = getattr(getattr(source.spec, "use", None), "tokenizer", None)
    return str(order.use.get("tokenizer") or own or "")


def _named_files(source: Source, name: object) -> list[Path]:
    if not name or not isinstance(name, str):
        return []
    return [*model_files(_folder(source, name), with_weights=True).values()]


def _folder(source: Source, name: str) -> Path:
    """Return a local folder. A name on the Hub may be downloaded only after this call."""
    return Path(source.find_root((), [name]), name)


def _digest(path: Path) -> bytes:
    """Hash a file, unless the Hub cache has already named it after its SHA-256."""
    blob = path.resolve()
    # Other files may be named after their object ID in Git, which can have 64 digits too.
    is_weights = path.suffix in (".safetensors", ".gguf")
    is_named = is_weights and blob.parent.name == "blobs" and SHA256.fullmatch(blob.name)
    return bytes.fromhex(blob.name) if is_named else file_digest(path)


def _stamp(path: Path) -> list[Any]:
    return [path.name, (status := path.stat()).st_size, status.st_mtime_ns]

"""Describes what decides a batch job's outputs apart from its rows, which a resume checks."""

from __future__ import annotations

import hashlib
from dataclasses import asdict
from pathlib import Path
from typing import Any

from coterie.config.user_code import called_names, read_modules
from coterie.data.pretrained.model_files import (
    ADAPTER_FILE,
    model_files,
    read_settings,
)
from coterie.serving.batch.messages import Order
from coterie.serving.loading.source import Source


def job_identity(source: Source, step: str, model: str, order: Order) -> dict[str, Any]:
    """Return values whose keys complete the sentence "The finished rows differ in ..."."""
    transform = order.use.get("transform") or ""
    calls = [model, transform.get("call", "") if isinstance(transform, dict) else str(transform)]
    calls += called_names(source.job) if source.job else []
    modules = sorted({call.partition(":")[0] for call in calls if call})
    code = [read_modules(Path(source.find_root([name])), [name]) for name in modules]
    task = source.spec and source.spec.model_dump(mode="json", exclude_defaults=True)
    tokenizer = order.use.get("tokenizer") or getattr(
        getattr(source.spec, "use", None), "tokenizer", ""
    )
    return {
        "the model's files": [weights_stamp(source, step), _named_stamp(source, tokenizer)],
        "the model's code": hashlib.sha256(repr([model, code]).encode()).hexdigest(),
        "the run's task": task,
        **{f"the option `{name}`": value for name, value in asdict(order).items()},
    }


def weights_stamp(source: Source, step: str) -> list[Any]:
    """Return the sizes and times of a model's files, with its tokenizer and its base model."""
    if source.is_huggingface:
        paths = [*model_files(source.path, with_weights=True).values()]
        base = read_settings(source.path / ADAPTER_FILE).get("base_model_name_or_path")
    else:
        paths = [*source.weights(step).paths]
        base = getattr(source.spec, "model", None)
    return [*map(_stamp, paths), *_named_stamp(source, base)]


def _named_stamp(source: Source, name: object) -> list[Any]:
    """Describe a local folder. A name on the Hub may be downloaded only after this call."""
    if not name or not isinstance(name, str):
        return []
    folder = Path(source.find_root((), [name]), name)
    return [*map(_stamp, model_files(folder, with_weights=True).values())]


def _stamp(path: Path) -> list[Any]:
    return [path.name, (status := path.stat()).st_size, status.st_mtime_ns]

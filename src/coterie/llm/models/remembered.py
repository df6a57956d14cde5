"""Remembers the results of probes that depend only on a model's configuration."""

from __future__ import annotations

import functools
import importlib.metadata
import importlib.util
import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, cast, get_type_hints

import torch
from pydantic import TypeAdapter

import coterie
from coterie.config.language_model import MODEL_VERSION
from coterie.data.pretrained.weights import ModelSource
from coterie.llm.quantization.quantized import quantization_of
from coterie.machine.dependencies.signatures import signature_of
from coterie.machine.files.records import digest, read_record, records_folder, write_record

LIBRARIES = ("torch", "transformers", "peft")
SUFFIX = ".probe"


def remembered[Probe: Callable[..., Any]](probe: Probe) -> Probe:
    """Make a function of a `ModelSource` reuse its results, also in other processes.

    The function must read no weights, compute on the CPU in float32, and return JSON-like values
    or dataclasses of them. Its other arguments need a complete `repr`. Errors are not remembered.
    """

    @functools.wraps(probe)
    def recall(source: ModelSource, *arguments: Any, **options: Any) -> Any:
        folder = records_folder()
        if folder is None or not _is_described_by_config(source) or not _installed_code():
            return probe(source, *arguments, **options)
        call = signature_of(probe).bind(source, *arguments, **options)
        call.apply_defaults()
        # A job has no version until its run starts, which must not repeat the command's probes.
        model = json.dumps(source.config, default=repr), source.model_version or MODEL_VERSION
        key = probe.__module__, probe.__name__, model, call.args[1:], _installed_code()
        path = folder / f"{digest(repr(key))}{SUFFIX}"
        kind = TypeAdapter[Any](get_type_hints(probe)["return"])
        with suppress(ValueError):
            return kind.validate_json(read_record(path))
        result = probe(source, *arguments, **options)
        with suppress(ValueError):
            text = kind.dump_json(result, warnings=False).decode()
            if kind.validate_json(text) == result:  # JSON cannot express every value.
                write_record(path, text)
        return result

    return cast("Probe", recall)


def _is_described_by_config(source: ModelSource) -> bool:
    """Return whether the results cannot depend on the model's own code or its quantized files."""
    import transformers

    kind = source.config.get("model_type")
    if source.trust_remote_code or kind not in transformers.CONFIG_MAPPING:
        return False
    is_built_in = transformers.CONFIG_MAPPING[kind].__module__.startswith("transformers.")
    return is_built_in and quantization_of(source.config) is None


@functools.cache
def _installed_code() -> str:
    """Return a hash that changes with Coterie's code and with any installation of a package.

    It is empty if a library is in development, because its code then changes without a trace.
    """
    import transformers

    with suppress(OSError):
        found = (importlib.metadata.distributions(name=name) for name in LIBRARIES)
        versions = [each.version for copies in found for each in copies]
        if not any("dev" in version for version in versions):
            stamps = [(path, path.stat().st_mtime_ns) for path in sorted({*_code_paths()})]
            loaded = [each.__version__ for each in (coterie, torch, transformers)]
            return digest(repr([loaded, versions, stamps]))
    return ""


def _code_paths() -> Iterator[Path]:
    yield from Path(coterie.__file__).parent.rglob("*.py")
    for spec in map(importlib.util.find_spec, LIBRARIES):
        if spec is not None and spec.origin is not None:
            yield Path(spec.origin).parents[1]  # Optional kernels are installed in this folder too.

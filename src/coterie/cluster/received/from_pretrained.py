"""Makes the user's own calls of `from_pretrained` load the models that the run sends."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any

from coterie.data.pretrained.private_models import refuse_withheld
from coterie.data.pretrained.received_models import (
    BACKUP_MODELS_VARIABLE,
    check_adapter_base,
    received_model,
)
from coterie.machine.dependencies.import_hooks import after_import
from coterie.runs.folder.backup_folder import INPUTS, MODELS

# The modules of transformers that define `from_pretrained`. If one of them is renamed, its classes
# simply keep using the Hub.
WITH_WEIGHTS = ("modeling_utils", "models.auto.auto_factory")
WITHOUT_WEIGHTS = (
    *("configuration_utils", "generation.configuration_utils", "tokenization_utils_base"),
    *("processing_utils", "image_processing_base", "feature_extraction_utils"),
    *("models.auto.configuration_auto", "models.auto.tokenization_auto"),
    *("models.auto.processing_auto", "models.auto.image_processing_auto"),
    "models.auto.feature_extraction_auto",
)
NAME_ARGUMENT = "pretrained_model_name_or_path"
OTHER_FILES = ("subfolder", "variant", "gguf_file", "config_file_name", "force_download")


@functools.cache
def redirect_from_pretrained() -> None:
    """Wrap the loaders of transformers once they are imported."""
    for module in (*WITH_WEIGHTS, *WITHOUT_WEIGHTS):
        after_import(f"transformers.{module}", functools.partial(_wrap_all, module in WITH_WEIGHTS))


@contextmanager
def using_backup_models(run_folder: Path) -> Iterator[None]:
    """Let this process and its children load the models in the folder of a resumed backup."""
    with ExitStack() as stack:
        if (models := run_folder.absolute() / INPUTS / MODELS).is_dir():
            os.environ[BACKUP_MODELS_VARIABLE] = str(models)
            stack.callback(os.environ.pop, BACKUP_MODELS_VARIABLE)
            redirect_from_pretrained()
        yield


def inherit_backup_models() -> None:
    """Load models from the backup that the parent process has resumed, if it has."""
    if BACKUP_MODELS_VARIABLE in os.environ:
        redirect_from_pretrained()


def _wrap_all(with_weights: bool, module: ModuleType) -> None:
    classes: set[Any] = {each for each in vars(module).values() if isinstance(each, type)}
    for owner in classes:
        method = vars(owner).get("from_pretrained")
        if owner.__module__ == module.__name__ and isinstance(method, classmethod):
            owner.from_pretrained = classmethod(_wrap(method.__func__, with_weights))


def _wrap(load: Callable[..., Any], with_weights: bool) -> Callable[..., Any]:
    @functools.wraps(load)
    def from_pretrained(cls: type, /, *args: Any, **options: Any) -> Any:
        name = args[0] if args else options.get(NAME_ARGUMENT)
        if (folder := _find(name, options, with_weights)) is None:
            if isinstance(name, str | Path) and not os.path.exists(name):
                refuse_withheld(str(name))
            return load(cls, *args, **options)
        if with_weights:
            check_adapter_base(folder)
        options.pop(NAME_ARGUMENT, None)
        loaded = load(cls, str(folder), *args[1:], **options)
        # A saved adapter has to name its base model, not a folder in this machine's cache.
        first: Any = loaded[0] if isinstance(loaded, tuple) else loaded
        for part in (first, getattr(first, "config", first)):
            if getattr(part, "name_or_path", None) == str(folder):
                part.name_or_path = str(name)
        return loaded

    return from_pretrained


def _find(name: object, options: Mapping[str, Any], with_weights: bool) -> Path | None:
    # In a workspace, `exists` would count as a search for a file that the run does not send.
    if not name or not isinstance(name, str | Path) or os.access(name, os.F_OK):
        return None
    if any(map(options.get, OTHER_FILES)) or options.get("use_safetensors") is False:
        return None
    revision = None if options.get("revision") == "main" else options.get("revision")
    return received_model(str(name), revision, with_weights, bool(options.get("trust_remote_code")))

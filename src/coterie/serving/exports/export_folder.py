"""Exports a Hugging Face model or adapter as a folder that `from_pretrained` can open."""

from __future__ import annotations

import json
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Any

from coterie.config.hub_specs import DetectionSpec
from coterie.config.images_spec import ImagesSpec
from coterie.config.language_model import LanguageModelSpec
from coterie.config.table_spec import TableSpec
from coterie.data.pretrained.adapter_folder import exact_config
from coterie.data.pretrained.model_files import ADAPTER_FILE
from coterie.errors import JobError
from coterie.llm.export.folder import (
    BOTH_KINDS,
    check_reopened,
    check_same_kind,
    copy_tokenizer_files,
    opening_call,
    partial_folder,
    stop_at_end_of_turn,
)
from coterie.llm.export.merge import (
    is_adapted,
    merge_adapter,
)
from coterie.machine.dependencies.torch_internals import uncompiled
from coterie.machine.dependencies.torch_modules import base_model
from coterie.serving.loading.language_run import load_run_tokenizer
from coterie.serving.loading.load import TrainedModel
from coterie.serving.loading.load_engine import find_tokenizer, is_language_model
from coterie.serving.models import huggingface
from coterie.serving.models.sentence_embeddings import sentence_files
from coterie.serving.outputs.text_formats import writing
from coterie.tasks.hub.classifier import TextClassifier
from coterie.tasks.hub.model import processor_of
from coterie.tasks.images import processor_config


def export_folder(
    trained: TrainedModel, folder: Path, tokenizer: str | None = None, *, merge: bool = False
) -> str:
    """Write a model and its tokenizer, and return the Python call that opens them.

    The folder is loaded again before it is kept. A failed export leaves existing files unchanged.
    With `merge`, the adapter is added to the weights of `trained.module`, which is changed.

    Raises:
        JobError: If the folder does not reproduce the trained weights.
    """
    module: Any = uncompiled(trained.module)
    if isinstance(module, TextClassifier):
        module = module.exported()
    elif isinstance(spec := trained.source.spec, TableSpec) and spec.pretrained:
        raise JobError(
            "transformers has no class for the head of this model. Export it with --to onnx, or "
            "train it with `coterie finetune`."
        )
    if not hasattr(module, "save_pretrained"):
        raise JobError(
            f"{type(module).__name__} is not a transformers or peft model. Export it with --to "
            "safetensors."
        )
    if not is_adapted(module) and (trained.source.path / ADAPTER_FILE).is_file():
        raise JobError(BOTH_KINDS.format(folder=trained.source.path))
    check_same_kind(folder, is_adapter=is_adapted(module) and not merge)
    if merge:
        module = merge_adapter(module)
    is_tuned = merge or isinstance(trained.source.spec, LanguageModelSpec)
    if is_tuned and not is_adapted(module) and is_language_model(module):
        with suppress(JobError):  # A model can be exported without a tokenizer.
            stop_at_end_of_turn(module.generation_config, find_tokenizer(trained, tokenizer))
    with writing(folder), partial_folder(folder) as partial:
        module.save_pretrained(str(partial))
        if is_adapted(module):
            exact_config(base_model(module), partial).save_pretrained(str(partial))
        check_reopened(module, str(partial))
        _save_tokenizer(trained, tokenizer, str(partial))
        _save_processing(trained, partial)
    return opening_call(module, folder)


def _save_processing(trained: TrainedModel, folder: Path) -> None:
    """Write a run's image processor, or copy a folder's processor and pooling modules."""
    if isinstance(spec := trained.source.spec, ImagesSpec):
        settings = json.dumps(processor_config(spec), indent=2)
        (folder / "preprocessor_config.json").write_text(settings, encoding="utf-8")
    if isinstance(spec, DetectionSpec):
        processor_of(spec, trained.source.root).save_pretrained(folder)
    if not trained.source.is_huggingface:
        return
    source = trained.source.path
    for path in (*sentence_files(source), *source.glob("*processor_config.json")):
        (shutil.copytree if path.is_dir() else shutil.copyfile)(path, folder / path.name)


def _save_tokenizer(trained: TrainedModel, given: str | None, folder: str) -> None:
    """Save the tokenizer that the user named, or else the pretrained model's own."""
    source = trained.source
    module = trained.module
    use = getattr(source.spec, "use", None)
    if named := given or (use and use.tokenizer):
        huggingface.load_tokenizer(named, source.root).save_pretrained(folder)
        return
    if isinstance(source.spec, LanguageModelSpec):
        load_run_tokenizer(source).save_pretrained(folder)
        return
    if isinstance(module, TextClassifier):
        own = huggingface.load_tokenizer(huggingface.tokenizer_name(module.model), source.root)
        own.model_max_length = module.num_tokens  # It then truncates texts as the run does.
        own.save_pretrained(folder)
        return
    reads_tokens = getattr(module, "main_input_name", None) == huggingface.TOKENS
    has_own = (source.path / "tokenizer_config.json").is_file()  # as an adapter's folder may
    name = str(source.path.resolve()) if has_own else huggingface.tokenizer_name(module)
    if reads_tokens and name:
        trained.check_processor()
        with suppress(JobError):
            huggingface.load_tokenizer(name, source.root).save_pretrained(folder)
            copy_tokenizer_files(name, None, Path(folder))

"""Exports a Hugging Face model or adapter as a folder that `from_pretrained` can open."""

from __future__ import annotations

import copy
import json
import shutil
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from torch import Tensor

from coterie.config.images_spec import ImagesSpec
from coterie.config.language_model import LanguageModelSpec
from coterie.errors import JobError, quoted
from coterie.llm.chat_template import end_token_ids
from coterie.llm.model import without_progress_bars
from coterie.machine.torch_device import fork_random_state
from coterie.machine.torch_internals import uncompiled
from coterie.machine.torch_modules import base_model, device_of
from coterie.serving.loading.language_run import load_run_tokenizer, locate_base
from coterie.serving.loading.load import TrainedModel
from coterie.serving.loading.load_engine import find_tokenizer, is_language_model
from coterie.serving.loading.source import ADAPTER_FILE, HUGGINGFACE_FILE, Source
from coterie.serving.models import huggingface
from coterie.serving.models.sentence_embeddings import sentence_files
from coterie.serving.outputs.predictions import writing
from coterie.tasks.images import processor_config

TOKENIZER_FILES = (
    *("tokenizer_config.json", "tokenizer.json", "tokenizer.model", "vocab.json", "merges.txt"),
    *("special_tokens_map.json", "added_tokens.json"),
)
NO_ADAPTER = "This model has no adapter to merge. Remove --merge."
MERGE_TOLERANCE = 1e-3  # of the largest output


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
    if not hasattr(module, "save_pretrained"):
        raise JobError(
            f"{type(module).__name__} is not a transformers or peft model. Export it with --to "
            "safetensors."
        )
    check_same_kind(folder, is_adapter=_is_adapted(module) and not merge)
    if merge:
        module = _merged(module)
    if isinstance(trained.source.spec, LanguageModelSpec) and not _is_adapted(module):
        stop_at_end_of_turn(module.generation_config, load_run_tokenizer(trained.source))
    elif merge and is_language_model(module):
        with suppress(JobError):  # A model can be exported without a tokenizer.
            stop_at_end_of_turn(module.generation_config, find_tokenizer(trained, tokenizer))
    with partial_folder(folder) as partial:
        module.save_pretrained(str(partial))
        _check_reopened(module, str(partial))
        _save_tokenizer(trained, tokenizer, str(partial))
        _save_processing(trained, partial)
    return opening_call(module, folder)


@contextmanager
def partial_folder(folder: Path) -> Iterator[Path]:
    """Yield a temporary folder, whose files move into `folder` unless the block fails."""
    with writing(folder), without_progress_bars():
        folder.parent.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(prefix=f".{folder.name}.", dir=folder.parent) as partial:
            yield Path(partial)
            _move_files(Path(partial), folder)


def opening_call(module: Any, folder: Path) -> str:
    """Return the Python call that opens an exported model or adapter."""
    call = f"{type(base_model(module)).__name__}.from_pretrained"
    if not _is_adapted(module):
        return f"{call}({str(folder)!r})"
    revision = f", revision={_base_revision(module)!r}" if _base_revision(module) else ""
    base = f"{call}({huggingface.tokenizer_name(module)!r}{revision})"
    return f"PeftModel.from_pretrained({base}, {str(folder)!r})"


def _move_files(partial: Path, folder: Path) -> None:
    """Move an export into place. The files of an earlier tokenizer would change the new one."""
    if (partial / "tokenizer_config.json").is_file():
        for name in (*TOKENIZER_FILES, "chat_template.jinja"):
            if not (partial / name).exists():
                (folder / name).unlink(missing_ok=True)
    for file in [path for path in partial.rglob("*") if path.is_file()]:
        target = folder / file.relative_to(partial)
        target.parent.mkdir(parents=True, exist_ok=True)
        file.replace(target)


def _is_adapted(module: Any) -> bool:
    return base_model(module) is not module


def _base_revision(module: Any) -> str | None:
    revision: str | None = module.active_peft_config.revision
    return revision


def check_same_kind(folder: Path, is_adapter: bool) -> None:
    """Refuse to mix a model and an adapter, because `from_pretrained` might load the old one."""
    if (folder / (HUGGINGFACE_FILE if is_adapter else ADAPTER_FILE)).exists():
        found = "a whole model" if is_adapter else "an adapter"
        raise JobError(f"{folder} already holds {found}. Choose another folder with --out.")


def _merged(module: Any) -> Any:
    """Merge an adapter into its base model in float32, because 16 bits would round it away."""
    if not _is_adapted(module):
        raise JobError(NO_ADAPTER)
    module = module.float()
    expected = _probe_outputs(module)
    try:
        merged = module.merge_and_unload(safe_merge=True)
    except (AttributeError, ValueError, NotImplementedError) as error:
        raise JobError(
            f"This adapter cannot be merged ({quoted(error):.300}). Export it without --merge."
        ) from error
    difference = (_probe_outputs(merged) - expected).abs().max()
    if not difference <= MERGE_TOLERANCE * expected.abs().max():
        raise JobError(
            f"Merging changes the model's outputs by {difference:.3g}, as happens when an adapted "
            "layer shares its weights with another. Export it without --merge."
        )
    return merged


def _probe_outputs(module: Any) -> Tensor:
    """Return the model's first output for a few tokens, or zero if it does not read tokens."""
    base: Any = base_model(module)
    if base.main_input_name != huggingface.TOKENS:
        return torch.zeros(1)
    num_tokens = len(base.get_input_embeddings().weight)
    tokens = (torch.linspace(0.3, 0.7, 8) * num_tokens).long().to(device_of(module))[None]
    decoder = {"decoder_input_ids": tokens} if base.config.is_encoder_decoder else {}
    with torch.no_grad():
        outputs: Tensor = module(input_ids=tokens, **decoder)[0]
    return outputs


def stop_at_end_of_turn(config: Any, tokenizer: Any) -> None:
    """Add the token that ends the trained responses, at which a base model does not stop."""
    known = [config.eos_token_id] if isinstance(config.eos_token_id, int) else config.eos_token_id
    if added := sorted(end_token_ids(tokenizer).difference(known or ())):
        config.eos_token_id = [*(known or ()), *added]


def _reopen(module: Any, folder: str) -> Any:
    """Load the exported folder as a user would. An adapter's base model is loaded by name."""
    base: Any = base_model(module)
    if not _is_adapted(module):
        return type(base).from_pretrained(folder, dtype=base.dtype)
    name = huggingface.tokenizer_name(module)
    if not name:
        raise JobError(
            "The adapter's base model was not loaded with from_pretrained, so it has no name. "
            "Export both with --to safetensors."
        )
    fresh = type(base).from_pretrained(
        name, revision=_base_revision(module), config=copy.deepcopy(base.config), dtype=base.dtype
    )
    return type(module).from_pretrained(fresh, folder)


def _check_reopened(module: Any, folder: str) -> None:
    try:
        # PEFT calls functions of transformers that are deprecated, which users cannot change.
        with fork_random_state(), warnings.catch_warnings(action="ignore", category=FutureWarning):
            found = _reopen(module, folder).state_dict()
    except (OSError, ValueError, RuntimeError) as error:
        raise JobError(
            f"from_pretrained cannot open the exported folder ({quoted(error):.300}). Export the "
            "weights with --to safetensors."
        ) from error
    for name, value in module.state_dict().items():
        if name not in found or not torch.equal(value, found[name]):
            raise JobError(
                f"from_pretrained does not restore the trained weights of {name}. Export all "
                "weights with --to safetensors, or add this layer to the adapter's "
                "modules_to_save and train again."
            )


def _save_processing(trained: TrainedModel, folder: Path) -> None:
    """Write a run's image processor, or copy a folder's processor and pooling modules."""
    if isinstance(spec := trained.source.spec, ImagesSpec):
        settings = json.dumps(processor_config(spec), indent=2)
        (folder / "preprocessor_config.json").write_text(settings, encoding="utf-8")
    if not trained.source.is_huggingface:
        return
    source = trained.source.path
    for path in (*sentence_files(source), *source.glob("*processor_config.json")):
        (shutil.copytree if path.is_dir() else shutil.copyfile)(path, folder / path.name)


def _save_tokenizer(trained: TrainedModel, given: str | None, folder: str) -> None:
    """Save the tokenizer that the user named, or else the pretrained model's own."""
    source, module = trained.source, trained.module
    use = getattr(source.spec, "use", None)
    if named := given or (use and use.tokenizer):
        huggingface.load_tokenizer(named, source.root).save_pretrained(folder)
        return
    if isinstance(source.spec, LanguageModelSpec):
        save_run_tokenizer(source, Path(folder))
        return
    reads_tokens = getattr(module, "main_input_name", None) == huggingface.TOKENS
    has_own = (source.path / "tokenizer_config.json").is_file()  # as an adapter's folder may
    name = str(source.path.resolve()) if has_own else huggingface.tokenizer_name(module)
    if reads_tokens and name:
        with suppress(JobError):
            huggingface.load_tokenizer(name, source.root).save_pretrained(folder)
            _copy_tokenizer_files(name, None, Path(folder))


def save_run_tokenizer(source: Source, folder: Path) -> None:
    """Save the tokenizer of a run that has fine-tuned a language model."""
    load_run_tokenizer(source).save_pretrained(str(folder))
    _copy_tokenizer_files(*locate_base(source), folder)


def _copy_tokenizer_files(name: str, revision: str | None, folder: Path) -> None:
    """Replace saved tokenizer files by the originals, which were loaded from a folder or the cache.

    The converter of llama.cpp uses transformers 4, which cannot read those that version 5 writes.
    """
    from huggingface_hub import try_to_load_from_cache

    for file in TOKENIZER_FILES:
        if Path(name).is_dir():
            original: object = str(Path(name, file))
        else:
            original = try_to_load_from_cache(name, file, revision=revision)
        if isinstance(original, str) and Path(original).is_file():
            shutil.copyfile(original, folder / file)

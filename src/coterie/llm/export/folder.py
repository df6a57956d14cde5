"""Writes and checks the folder of an exported model or adapter."""

from __future__ import annotations

import copy
import json
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

from coterie.data.pretrained.adapter_folder import apply_adapter
from coterie.data.pretrained.loading import without_progress_bars
from coterie.data.pretrained.model_files import (
    ADAPTER_FILE,
    CONFIG_FILE,
    INDEX_FILE,
    SINGLE_FILE,
    TEMPLATES,
    cached_file,
    indexed_files,
    is_model_folder,
)
from coterie.data.pretrained.whole_model import read_model
from coterie.errors import JobError, quoted
from coterie.llm.export.base_files import with_stop_tokens
from coterie.llm.export.merge import (
    is_adapted,
)
from coterie.machine.compute.torch_device import fork_random_state
from coterie.machine.dependencies.torch_modules import base_model

TOKENIZER_FILES = (
    *("tokenizer_config.json", "tokenizer.json", "tokenizer.model", "vocab.json", "merges.txt"),
    *("special_tokens_map.json", "added_tokens.json"),
)
TEMPLATE_FILES = ("chat_template.jinja", "chat_template.json", f"{TEMPLATES}/*.jinja")
# Whichever of these lie in a folder take effect when its model is opened.
MODEL_FILES = (
    *(SINGLE_FILE, INDEX_FILE, "model-*-of-*.safetensors"),
    *("generation_config.json", "*processor_config.json", "modules.json"),
)
BOTH_KINDS = (
    "{folder} holds both a model and an adapter. Move the adapter_* files into a folder of their "
    "own, and export that folder."
)


@contextmanager
def partial_folder(folder: Path) -> Iterator[Path]:
    """Yield a temporary folder, whose files move into `folder` unless the block fails."""
    with without_progress_bars():
        folder.parent.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(prefix=f".{folder.name}.", dir=folder.parent) as partial:
            yield Path(partial)
            _move_files(Path(partial), folder)


def opening_call(module: Any, folder: Path, bits: int | None = None) -> str:
    """Return the Python call that opens an exported model or adapter."""
    call = f"{type(base_model(module)).__name__}.from_pretrained"
    if not is_adapted(module):
        return f"{call}({str(folder)!r})"
    revision = f", revision={_base_revision(module)!r}" if _base_revision(module) else ""
    nf4 = ", quantization_config=BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type='nf4')"
    base = f"{call}({module.get_base_model().config.name_or_path!r}{revision}{nf4 * (bits == 4)})"
    return f"PeftModel.from_pretrained({base}, {str(folder)!r})"


def _move_files(partial: Path, folder: Path) -> None:
    """Move an export into place, and remove the files of an earlier one that would change it."""
    stale = [*MODEL_FILES, *(TOKENIZER_FILES + TEMPLATE_FILES) * _has_tokenizer(partial)]
    earlier = [
        path for pattern in stale for path in folder.glob(pattern) if is_model_folder(folder)
    ]
    if (folder / INDEX_FILE).is_file():
        with suppress(JobError):
            shards = indexed_files(folder / INDEX_FILE)
            earlier += [path for path in folder.glob("*.safetensors") if path.name in shards]
    for path in earlier:
        if not (partial / path.relative_to(folder)).exists():
            path.unlink(missing_ok=True)
    for file in [path for path in partial.rglob("*") if path.is_file()]:
        target = folder / file.relative_to(partial)
        target.parent.mkdir(parents=True, exist_ok=True)
        file.replace(target)


def _has_tokenizer(folder: Path) -> bool:
    return (folder / "tokenizer_config.json").is_file()


def _base_revision(module: Any) -> str | None:
    revision: str | None = module.active_peft_config.revision
    return revision


def check_same_kind(folder: Path, is_adapter: bool) -> None:
    """Refuse to mix a model and an adapter, because `from_pretrained` might load the old one."""
    if (folder / (CONFIG_FILE if is_adapter else ADAPTER_FILE)).exists():
        found = "a whole model" if is_adapter else "an adapter"
        raise JobError(f"{folder} already holds {found}. Choose another folder with --out.")


def stop_at_end_of_turn(config: Any, tokenizer: Any) -> None:
    """Add the token that ends the trained responses, at which a base model does not stop."""
    config.eos_token_id = with_stop_tokens(config.eos_token_id, tokenizer) or config.eos_token_id


def _reopen(module: Any, folder: str) -> Any:
    """Load the exported folder as a user would. An adapter's base model is loaded by name."""
    base: Any = base_model(module)
    if not is_adapted(module):
        return read_model(type(base), folder, dtype=base.dtype)[0]
    name = base.config.name_or_path
    if not name:
        raise JobError(
            "The adapter's base model was not loaded with from_pretrained, so it has no name. "
            "Export both with --to safetensors."
        )
    # The user's code has already loaded this base model, in whichever format it has.
    options = {"config": copy.deepcopy(base.config), "dtype": base.dtype, "use_safetensors": None}
    fresh, _ = read_model(type(base), name, revision=_base_revision(module), **options)
    return apply_adapter(fresh, Path(folder))


def check_reopened(module: Any, folder: str) -> None:
    """Raise JobError unless loading the folder restores every weight of the module."""
    try:
        with fork_random_state():
            found = _reopen(module, folder).state_dict()
    except (JobError, OSError, RuntimeError) as error:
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


def copy_tokenizer_files(name: str, revision: str | None, folder: Path) -> None:
    """Replace saved tokenizer files by the originals, which were loaded from a folder or the cache.

    The converter of llama.cpp uses transformers 4, which cannot read those that version 5 writes.
    """
    settings = folder / "tokenizer_config.json"
    saved_class = json.loads(settings.read_bytes()).get("tokenizer_class")
    for file in TOKENIZER_FILES:
        original = Path(name, file) if Path(name).is_dir() else cached_file(name, revision, file)
        if original is not None and original.is_file():
            shutil.copyfile(original, folder / file)
    copied = json.loads(settings.read_bytes())
    # An adapter has no config.json that would imply the class, and with it the special tokens.
    is_known = (folder / CONFIG_FILE).is_file() or saved_class == "TokenizersBackend"
    if not is_known and not copied.get("tokenizer_class"):
        text = json.dumps({**copied, "tokenizer_class": saved_class}, indent=2)
        settings.write_text(text + "\n", encoding="utf-8")

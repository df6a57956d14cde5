"""Loads a folder that holds a PEFT adapter, together with the base model that it names."""

from __future__ import annotations

import json
import warnings
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from torch import nn

from coterie.config.installed import require_package
from coterie.data.pretrained.errors import adapter_mismatch
from coterie.data.pretrained.model_files import (
    ADAPTER_FILE,
    ADAPTER_WEIGHTS_FILE,
    CONFIG_FILE,
    download,
)
from coterie.data.pretrained.private_models import is_withheld_folder
from coterie.data.pretrained.received_models import received_model
from coterie.errors import JobError, quoted
from coterie.machine.dependencies.hub_kernels import without_hub_kernels

BITS_KEY = "coterie.bits"
PEFT_PREFIX = "base_model.model."
TASK_TYPES = (None, "CAUSAL_LM", "SEQ_2_SEQ_LM")  # Other tasks replace the base model's head.
# Others, such as PiSSA, subtract the initial adapter from the base model.
HARMLESS_INITIALIZATIONS = (True, False, "gaussian", "eva", "orthogonal")


def load_adapter_folder(folder: Path, load_base: Callable[[Path, Any], nn.Module]) -> nn.Module:
    """Load an adapter on top of its base model, in evaluation mode and without unpickling.

    `load_base` receives the folder of the base model, and its `dtype` or "auto".
    """
    _check_task(folder)
    # Whole layers that were trained would be rounded to the precision of the base model.
    dtype = "auto" if has_only_lora_weights(folder) else torch.float32
    base = load_base(base_folder(folder), dtype)
    _check_vocabulary(base, folder)
    return apply_adapter(base, folder)


def base_bits(folder: Path) -> int | None:
    """Return 8 or 4 if Coterie has trained an exported adapter on weights with that many bits."""
    with suppress(OSError, SafetensorError), safe_open(folder / ADAPTER_WEIGHTS_FILE, "np") as file:
        return {"4": 4, "8": 8}.get((file.metadata() or {}).get(BITS_KEY, ""))
    return None


def changes_base_weights(folder: Path) -> bool:
    """Check whether an adapter replaces weights of its base model, or rewrites them as it loads."""
    _check_task(folder)
    return rewrites_base_weights(folder) or not has_only_lora_weights(folder)


def rewrites_base_weights(folder: Path) -> bool:
    """Check whether loading an adapter reads and changes the weights of its base model."""
    return _read_config(folder).get("init_lora_weights", True) not in HARMLESS_INITIALIZATIONS


def _check_task(folder: Path) -> None:
    require_package("peft", f"the adapter {folder}")
    if (task := _read_config(folder).get("task_type")) not in TASK_TYPES:
        raise JobError(
            f"{folder} holds an adapter for the task {task}, but only those of language models "
            "can be opened. Use the run that trained it, or merge it into its base model."
        )


def has_only_lora_weights(folder: Path) -> bool:
    """Return whether an adapter replaces no weight of its base model."""
    return all("lora_" in name for name in _stored_shapes(folder))


def adapted_layers(folder: Path) -> set[str]:
    """Return the base model's names for the layers that have LoRA weights in an adapter."""
    layers = (name.partition(".lora_")[0] for name in _stored_shapes(folder) if ".lora_" in name)
    return {name.removeprefix(PEFT_PREFIX).replace(".base_layer", "") for name in layers}


def _check_vocabulary(base: Any, folder: Path) -> None:
    """Refuse an adapter that was trained with resized embeddings."""
    shapes = _stored_shapes(folder)
    num_tokens = getattr(base.config, "vocab_size", None)
    for name, layer in base.named_modules():
        if not isinstance(layer, nn.Embedding) or layer.num_embeddings != num_tokens:
            continue
        prefix = PEFT_PREFIX + name
        shape = shapes.get(f"{prefix}.weight") or shapes.get(f"{prefix}.base_layer.weight")
        if shape and shape[0] != num_tokens and shape[1:] == [layer.embedding_dim]:
            raise JobError(
                f"The adapter {folder} has embeddings for {shape[0]} tokens, but its base model "
                f"has {num_tokens}. Save the base model after resize_token_embeddings({shape[0]}), "
                f"and set base_model_name_or_path in {ADAPTER_FILE} to that folder."
            )


def exact_config(base: nn.Module, folder: Path) -> Any:
    """Read an adapter's PEFT configuration, and make its `target_modules` unambiguous.

    PEFT saves short names such as `down_proj`. When it loads them, it also adapts the fused expert
    weights of that name. A name with its parent, such as `mlp.down_proj`, matches only modules.
    """
    import peft

    config = peft.PeftConfig.from_pretrained(str(folder))
    names = getattr(config, "target_modules", None)
    if isinstance(names, set) and any(each.ndim == 3 for each in base.parameters()):
        paths = (name.split(".") for name, _ in base.named_modules())
        matched = [path for path in paths if path[-1] in names]
        unmatched = names - {path[-1] for path in matched}
        config.target_modules = unmatched | {".".join(path[-2:]) for path in matched}
    return config


@without_hub_kernels()  # PEFT imports bitsandbytes.
def apply_adapter(base: nn.Module, folder: Path) -> nn.Module:
    """Add a stored adapter to a model, or raise JobError if a weight is missing or left over."""
    import peft

    stored = set(_stored_shapes(folder))
    try:
        # PEFT calls functions of transformers that are deprecated, which users cannot change.
        with warnings.catch_warnings(action="ignore", category=FutureWarning):
            warnings.filterwarnings("ignore", ".*_pattern keys")  # PEFT adds them for experts
            warnings.filterwarnings("ignore", ".*ensure_weight_tying")  # advice for its creator
            module: nn.Module = peft.PeftModel.from_pretrained(
                base, str(folder), config=exact_config(base, folder), torch_device="cpu"
            )
    except (ValueError, RuntimeError, TypeError, KeyError) as error:
        raise adapter_mismatch(folder, f"{quoted(error):.300}") from error
    # PEFT only warns about weights that it could not place, and then acts as the base model.
    loaded = peft.get_peft_model_state_dict(module, save_embedding_layers=False)
    expected = set(loaded)
    # An adapter may also replace weights of the base model, such as resized embeddings.
    if unused := stored - expected - module.state_dict().keys():
        unused -= set(peft.get_peft_model_state_dict(module, save_embedding_layers=True))
    if differing := (expected - stored) | unused:
        raise adapter_mismatch(folder, f"only one of them has {min(differing)}")
    # In some families, PEFT renames the stored weights so that they fit no layer.
    with safe_open(folder / ADAPTER_WEIGHTS_FILE, framework="pt") as file:
        for name in sorted(name for name in loaded if ".lora_A." in name):
            if not torch.equal(loaded[name], file.get_tensor(name).to(loaded[name])):
                raise adapter_mismatch(folder, f"PEFT does not load {name}")
    return module.eval()


def base_folder(folder: Path) -> Path:
    """Return the folder of an adapter's base model, downloading it if necessary."""
    config = _read_config(folder)
    name = config.get("base_model_name_or_path")
    if not name or not isinstance(name, str):
        raise JobError(
            f"The adapter {folder} does not name its base model. Set base_model_name_or_path in "
            f"its {ADAPTER_FILE}."
        )
    for candidate in (Path(name), folder.resolve().parent / name):
        if (candidate / CONFIG_FILE).is_file() and not is_withheld_folder(candidate):
            return candidate
    try:
        revision = config.get("revision")
        return received_model(name, revision) or download(name, revision)
    except JobError as error:
        raise JobError(
            f"The base model of the adapter {folder} cannot be opened. {error} If it has moved, "
            f"correct base_model_name_or_path in {ADAPTER_FILE}."
        ) from error


def _read_config(folder: Path) -> dict[str, Any]:
    try:
        return dict(json.loads((folder / ADAPTER_FILE).read_bytes()))
    except (OSError, ValueError, TypeError) as error:
        raise JobError(
            f"{folder / ADAPTER_FILE} cannot be read ({quoted(error)}). Save the adapter again "
            "with save_pretrained."
        ) from error


def _stored_shapes(folder: Path) -> dict[str, list[int]]:
    try:
        with safe_open(folder / ADAPTER_WEIGHTS_FILE, framework="pt") as file:
            return {name: file.get_slice(name).get_shape() for name in set(file.keys())}
    except (SafetensorError, OSError) as error:
        raise JobError(
            f"The adapter {folder} has no valid {ADAPTER_WEIGHTS_FILE}, and pickled weights are "
            "not loaded. Save it again with save_pretrained."
        ) from error

"""Loads a whole pretrained model, and refuses it if a weight would be random."""

from __future__ import annotations

import importlib.util
import logging
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file

from coterie.config.installed import require_package
from coterie.data.pretrained.errors import (
    adapter_mismatch,
    check_weights,
    contradiction,
    pretrained_errors,
)
from coterie.data.pretrained.loading import load_config, without_progress_bars, without_warnings
from coterie.data.pretrained.model_files import ADAPTER_FILE, weight_files
from coterie.data.pretrained.prefetch import prefetch
from coterie.errors import JobError
from coterie.machine.compute.torch_device import avoid_cudnn_attention, fork_random_state
from coterie.machine.dependencies.hub_kernels import check_needs_no_hub_kernel, without_hub_kernels
from coterie.machine.dependencies.signatures import signature_of

# Published files often omit counters and indices, which a model computes itself.
COMPUTED = (".num_batches_tracked", ".position_ids", ".relative_position_index")
# These replace masked inputs during training, and have no effect on predictions.
MASK_EMBEDDINGS = (".masked_spec_embed", ".mask_token")
# transformers subtracts 1.2 GiB from the size of a GPU, and fails if the result is negative.
MIN_DIRECT_BYTES = 2 << 30

_logger = logging.getLogger("transformers.modeling_utils")


def load_model(
    source: str | Path,
    auto_class: str | None = None,
    *,
    new_weights: Callable[[Any], Collection[str]] | None = None,
    needs_head: bool = True,
    device: str = "cpu",
    **options: Any,
) -> Any:
    """Load a model in evaluation mode and without unpickling.

    Args:
        source: A folder or a Hub ID.
        auto_class: The name of a class of transformers. The default is the saved architecture.
        new_weights: Given the model, it names the weights that will be trained from scratch.
        needs_head: If false, a model whose head is missing is returned without it.
        device: The device that holds the model.
        **options: Arguments of `from_pretrained`, such as `revision` and `dtype`.

    Raises:
        JobError: If the model cannot be loaded, or a weight is missing or has the wrong shape.
    """
    if _loads_directly(device):
        options["device_map"] = device
    model, report = read_model(_model_class(source, auto_class), source, **options)
    if Path(source, ADAPTER_FILE).is_file():
        report = _check_embedded_adapter(model, Path(source), report)
    if model.main_input_name == "input_ids":  # Texts have many lengths.
        avoid_cudnn_attention()
    _check_dequantized(model, source, report["unexpected_keys"])
    check_needs_no_hub_kernel(model)
    new = set(new_weights(model) if new_weights else ())
    missing = _without_optional(model, set(report["missing_keys"]) - new)
    if not needs_head and missing and missing <= head_weights(model):
        model = model.base_model
        missing = set()
    check_weights(source, missing, [m for m in report["mismatched_keys"] if m[0] not in new])
    unexpected = (name for name in report["unexpected_keys"] if not name.endswith(COMPUTED))
    if not new and (unused := [name for name in unexpected if ".pooler." not in f".{name}"]):
        text = "%s does not use %d of the tensors in %s, such as %s."
        _logger.warning(text, type(model).__name__, len(unused), source, min(unused))
    return model.eval() if device == "cpu" or "device_map" in options else model.to(device).eval()


def _loads_directly(device: str) -> bool:
    """Return whether transformers can load onto a device, without a copy in main memory."""
    if not device.startswith("cuda") or not importlib.util.find_spec("accelerate"):
        return False
    return bool(torch.cuda.get_device_properties(device).total_memory >= MIN_DIRECT_BYTES)


def read_model(model_class: Any, source: str | Path, **options: Any) -> tuple[Any, dict[str, Any]]:
    """Return a model and the loading report of transformers. The caller must check the weights."""
    options = {"use_safetensors": True, "trust_remote_code": False, **options}
    name = None if "state_dict" in options else str(source)
    options |= {"output_loading_info": True, "ignore_mismatched_sizes": True}
    if name is not None:
        prefetch(name, options.get("revision"), True, options["trust_remote_code"])
    # The caller decides whether a missing weight matters.
    quiet = without_warnings(_logger.name, "LOAD REPORT", "both are absent", "both are present")
    with without_progress_bars(), quiet, fork_random_state(), without_hub_kernels() as no_kernels:
        try:
            with pretrained_errors(source):
                model, report = model_class.from_pretrained(name, **options, **no_kernels)
        except RuntimeError as error:
            if "conversion of the weights" not in str(error):
                raise
            raise contradiction(source, "the parts of a fused weight do not fit") from error
    return model, report


def build_model(model_class: Any, config: Any, **options: Any) -> Any:
    """Return a model with random weights. `options` are arguments of `from_config`."""
    with without_hub_kernels():
        model = model_class.from_config(config, **options)
    check_needs_no_hub_kernel(model)
    return model


def head_weights(model: Any) -> set[str]:
    """Return the names of the weights that a model adds to its backbone."""
    if model.base_model is model:
        return set()
    return {n for n in model.state_dict() if not n.startswith(f"{model.base_model_prefix}.")}


def _model_class(source: str | Path, name: str | None) -> Any:
    require_package("transformers", f"the model {source}")
    import transformers

    name = name or next(iter(load_config(source).architectures or ()), "")
    return getattr(transformers, name, transformers.AutoModel)


def _check_dequantized(model: Any, source: str | Path, unused: Collection[str]) -> None:
    """Refuse a model whose quantized values transformers has taken for the weights themselves."""
    settings = getattr(model.config, "quantization_config", None)
    is_ignored = settings and not getattr(model, "is_quantized", False)
    if is_ignored or any(f"{name}_scale_inv" in unused for name, _ in model.named_parameters()):
        raise JobError(
            f"The model {source} is quantized in a format that transformers cannot read on this "
            "machine. Upgrade transformers, or choose the original model."
        )


def _without_optional(model: Any, missing: set[str]) -> set[str]:
    """Remove or zero the missing weights that predictions do not need, and return the others."""
    pooler = {name for name in model.state_dict() if name.startswith("pooler.")}
    if pooler and pooler <= missing and "add_pooling_layer" in signature_of(type(model)).parameters:
        model.pooler, missing = None, missing - pooler
    for name, parameter in model.named_parameters():
        if name in missing and f".{name}".endswith(MASK_EMBEDDINGS):
            parameter.detach().zero_()
    return {name for name in missing if not f".{name}".endswith(COMPUTED + MASK_EMBEDDINGS)}


def _check_embedded_adapter(model: Any, folder: Path, report: dict[str, Any]) -> dict[str, Any]:
    """Check an adapter that lies next to its base model, and return the base model's report.

    For such a folder, transformers reports only on the adapter, and ignores it without PEFT.
    """
    require_package("peft", f"the adapter in {folder}")
    mismatched = (name for name, *_ in report["mismatched_keys"])
    if differing := [*report["missing_keys"], *report["unexpected_keys"], *mismatched]:
        raise adapter_mismatch(folder, f"they differ in {min(differing)}")
    state = {name: each for path in weight_files(folder) for name, each in load_file(path).items()}
    return read_model(type(model), folder, config=model.config, state_dict=state)[1]

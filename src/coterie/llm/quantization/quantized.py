"""Tells from its configuration how a checkpoint is quantized, and what can be done with it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from coterie.errors import JobError, quoted

BITSANDBYTES = "bitsandbytes"
FP8 = "fp8"
MXFP4 = "mxfp4"
GGUF = "gguf"  # integer matrices in the folder into which a GGUF file was converted
CONFIG_KEY = "quantization_config"


@dataclass(frozen=True)
class Quantization:
    """The format in which a checkpoint stores its large matrices."""

    method: str
    settings: Mapping[str, Any]

    @property
    def is_readable(self) -> bool:
        """Whether Coterie reads this format itself. Transformers loads the others."""
        return self.method in (BITSANDBYTES, FP8, MXFP4, GGUF)

    @property
    def bits(self) -> int:
        """The bits of a quantized value in a readable format, without its share of the scales."""
        return 8 if self.method == FP8 or self.settings.get("load_in_8bit") else 4


def quantization_of(config: Mapping[str, Any]) -> Quantization | None:
    """Return the format that the contents of a config.json name, or None for floating point.

    >>> quantization_of({"text_config": {"quantization_config": {"quant_method": "fp8"}}}).bits
    8
    """
    if not (settings := config.get(CONFIG_KEY)):
        parts = (quantization_of(part) for part in config.values() if isinstance(part, Mapping))
        return next(filter(None, parts), None)
    if settings.get("load_in_4bit") or settings.get("load_in_8bit"):  # Early files name no method.
        return Quantization(BITSANDBYTES, settings)
    method = settings.get("quant_method") or "an unnamed format"
    return Quantization(getattr(method, "value", method), settings)


def is_from_gguf(config: Mapping[str, Any]) -> bool:
    """Return whether a configuration belongs to the conversion of a quantized GGUF file."""
    return (found := quantization_of(config)) is not None and found.method == GGUF


def without_quantization(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the configuration of the same model in floating point."""
    return {
        key: without_quantization(value) if isinstance(value, Mapping) else value
        for key, value in config.items()
        if key != CONFIG_KEY
    }


def check_readable(name: str, found: Quantization | None, action: str) -> None:
    """Raise JobError if `action` needs the values of weights that Coterie cannot read."""
    if found and not found.is_readable:
        raise JobError(
            f"{name} is already quantized with {found.method}, so it cannot be {action}. Choose "
            "the original model, or a version in the format of bitsandbytes, FP8 or MXFP4."
        )


def check_bits(name: str, found: Quantization | None, bits: int | None) -> None:
    """Raise JobError if storing the weights in `bits` would round them a second time."""
    if bits is not None and bits < 16 and found:
        if found.method == GGUF:  # Its name is only a folder of the cache.
            raise JobError(
                "The GGUF file is already quantized, and its weights keep their values. Remove "
                "--bits, or choose the original model or a file in F16 or BF16."
            )
        raise JobError(
            f"{name} is already quantized with {found.method}, and its weights keep that format. "
            "Remove --bits or `task.bits`, or choose the original model."
        )


def check_trainable(name: str, found: Quantization, trains_all: bool) -> None:
    """Raise JobError unless a run can train all weights of a checkpoint, or an adapter on it."""
    if trains_all:
        conversion = f" This command writes one: coterie export {name} --to huggingface"
        raise JobError(
            f"{name} is quantized with {found.method}, and quantized weights cannot be trained. "
            "Train a LoRA adapter by removing --full or `task.lora: null`, or start from a model "
            f"in floating point.{conversion if found.is_readable else ''}"
        )
    if not found.is_readable and (problem := _training_problem(found)):
        raise JobError(
            f"{name} is quantized with {found.method}, which cannot be fine-tuned here "
            f"({problem}). Choose the original model, or a version in the format of bitsandbytes, "
            "FP8 or MXFP4."
        )


def _training_problem(found: Quantization) -> str | None:
    from transformers.quantizers import AutoHfQuantizer

    try:
        quantizer: Any = AutoHfQuantizer.from_config(dict(found.settings), pre_quantized=True)
        quantizer.validate_environment(device_map=None)
    except Exception as error:  # Each format reports a missing package or device in its own way.
        return f"{quoted(error):.200}"
    return None if quantizer.is_trainable else "its layers pass no gradients"

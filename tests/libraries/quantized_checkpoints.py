"""Tiny checkpoints in the file layouts of bitsandbytes, FP8 and MXFP4."""

from __future__ import annotations

import json
import re
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file

from tests.libraries.families import save_family, transformers

BITSANDBYTES = {
    "nf4": {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4"},
    "nf4-double": {
        "load_in_4bit": True,
        "bnb_4bit_quant_type": "nf4",
        "bnb_4bit_use_double_quant": True,
    },
    "fp4": {"load_in_4bit": True, "bnb_4bit_quant_storage": "bfloat16"},
    "int8": {"load_in_8bit": True},
}
FP8_BLOCKS = {"fp8-block": [16, 16], "fp8-tensor": None}
PROJECTIONS = re.compile(r"(?!.*visual).*layers\.\d+\..*_proj(_with_mqa)?(\.weight)?|mtp\..*weight")


def save_quantized(family, kind, folder, **changes):
    """Save a family's checkpoint in bfloat16, and quantize it."""
    folder = save_family(family, folder, torch.bfloat16, **changes)
    return quantize(folder, kind)


def quantize(folder, kind):
    """Replace the checkpoint in a folder by a quantized one."""
    config = json.loads((folder / "config.json").read_text())
    tensors = {name: each.clone() for name, each in load_file(folder / "model.safetensors").items()}
    if kind in BITSANDBYTES:
        settings = transformers.BitsAndBytesConfig(**BITSANDBYTES[kind])
        model = named_class(folder).from_pretrained(
            folder, quantization_config=settings, device_map="cpu"
        )
        model.save_pretrained(draft := folder / "draft")
        for file in [*draft.iterdir()]:
            file.replace(folder / file.name)
        draft.rmdir()
        return folder
    if kind == "mxfp4":
        config["quantization_config"] = {"quant_method": "mxfp4"}
        for name in [name for name in tensors if re.search(r"experts\.\w+_proj$", name)]:
            tensors[f"{name}_blocks"], tensors[f"{name}_scales"] = _mxfp4(tensors.pop(name))
    else:
        block = FP8_BLOCKS[kind]
        config["quantization_config"] = {"quant_method": "fp8", "weight_block_size": block}
        for name in [n for n in tensors if PROJECTIONS.fullmatch(n) and tensors[n].ndim > 1]:
            tensors[name], tensors[f"{name}_scale_inv"] = fp8(tensors[name], block)
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})
    (folder / "config.json").write_text(json.dumps(config))
    return folder


def fp8(values, block):
    """Return codes and scales. The last block of each side may be partial."""
    height, width = block or values.shape[-2:]
    grid = [-(-values.shape[-2] // height), -(-values.shape[-1] // width)]
    scales = values.float().abs().max() / 448 * (1 + torch.rand(*values.shape[:-2], *grid))
    spread = scales.repeat_interleave(height, -2).repeat_interleave(width, -1)
    codes = values.float() / spread[..., : values.shape[-2], : values.shape[-1]]
    is_scalar = block is None and values.ndim == 2
    return codes.to(torch.float8_e4m3fn), scales.squeeze() if is_scalar else scales


def _mxfp4(stack):
    num_experts, num_inputs, num_outputs = stack.shape
    shape = (num_experts, num_outputs, num_inputs // 32)
    blocks = torch.randint(256, (*shape, 16), dtype=torch.uint8)
    return blocks, torch.randint(120, 124, shape, dtype=torch.uint8)


def named_class(folder):
    """Return the class that a checkpoint names."""
    config = json.loads(Path(folder, "config.json").read_text())
    return getattr(transformers, config["architectures"][0])


def dequantized(folder):
    """Return the float32 model with the values that transformers reads from a checkpoint."""
    model = named_class(folder).from_pretrained(folder, dtype=torch.float32, device_map="cpu")
    # The layers compute with unrounded values, but `dequantize` would round them to this type.
    for state in filter(None, (getattr(each, "quant_state", None) for each in model.parameters())):
        state.dtype = torch.float32
    is_packed = any(
        not each.is_floating_point() or each.itemsize < 4 for each in model.parameters()
    )
    return (model.dequantize(torch.float32) if is_packed else model).float().eval()

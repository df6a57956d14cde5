"""Explains why the weights of a model or shard have no fast kernel, and what to do about it."""

from __future__ import annotations

from collections import Counter

from coterie.llm.generation.linear import FastLinear, can_pack
from coterie.llm.generation.runner import ModelPart
from coterie.llm.quantization.frozen import FrozenWeight
from coterie.llm.quantization.gpu_kernels import expansion_reason
from coterie.machine.compute.precision import MIN_WARNED_VALUES

MIN_EXPANDED_FRACTION = 0.05  # of the weights; expanding one takes the time of many products
EXPANDED = "Generation is slow, because quantized weights are expanded for every token. {}"
NO_KERNEL = (
    "Generation is slow, because there is no fast kernel for 16-bit weights here. It needs a CPU "
    "with AVX2 or 64-bit ARM, and llvmlite: pip install --upgrade llvmlite"
)
SHORT_OF_MEMORY = (
    "The model computes in 16 bits, which is slow on most CPUs, because float32 would not fit into "
    "the free memory. Free some memory, or use --bits 8."
)


def slow_weights(part: ModelPart) -> str:
    """Return a warning if a part that has already computed a pass uses a slow fallback, or ""."""
    parameters = [each for each in part.model.parameters() if not each.is_meta]
    layers = [each for each in part.model.modules() if isinstance(each, FastLinear)]
    num_weights = sum(each.numel() for each in parameters) + sum(x.num_weights for x in layers)
    is_cpu = part.device.type == "cpu"
    if is_cpu and num_weights < MIN_WARNED_VALUES:
        return ""
    expanded = Counter[str]()
    for weight in (each for each in parameters if isinstance(each, FrozenWeight)):
        if reason := next(filter(None, map(expansion_reason, weight.matrices)), ""):
            expanded[reason] += weight.numel()
    if expanded.total() > MIN_EXPANDED_FRACTION * num_weights:
        return EXPANDED.format(expanded.most_common(1)[0][0])
    if is_cpu and part.dtype.itemsize == 2:
        return SHORT_OF_MEMORY
    is_slow = layers and not any(each.is_packed for each in layers) and not can_pack()
    return NO_KERNEL if is_slow else ""

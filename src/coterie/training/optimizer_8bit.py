"""AdamW with most of its state in 8 bits, which the kernels of bitsandbytes update.

The library's own optimizer waits for the GPU after each parameter, and nests its state so that it
cannot be divided among shards. This one keeps flat state, and the interface of PyTorch's AdamW.

Shape suffixes: N values of a parameter, S values of a slab, K blocks of a slab.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import AdamW
from torch.optim.adamw import adamw

from coterie.config.installed import require_package
from coterie.llm.models.compact_state import is_compact
from coterie.machine.dependencies.hub_kernels import without_hub_kernels
from coterie.model_split import STATE_BLOCK_VALUES

# The kernel for CPUs expands a slab to float32, and that for CUDA counts values in 32 bits.
CPU_SLAB, CUDA_SLAB = 1 << 19, 1 << 30
GPUS_WITH_KERNEL = ("cuda",)  # The CPU updates the slabs of the others, such as Apple's.


@functools.cache
def load_kernels() -> Any:
    """Return the functions of bitsandbytes, or raise JobError if it is not installed."""
    require_package("bitsandbytes", "an optimizer state in 8 bits")
    with without_hub_kernels():
        from bitsandbytes import functional
    return functional


class AdamW8bit(AdamW):
    """Stores the moments of marked parameters in 8 bits, and the others as AdamW does."""

    def __init__(
        self,
        params: Iterable[nn.Parameter],
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        weight_decay: float = 1e-2,
    ) -> None:
        super().__init__(params, lr, betas, eps, weight_decay)

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Update each parameter that has a gradient."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        for group in self.param_groups:
            parameters = [each for each in group["params"] if each.grad is not None]
            for parameter in parameters:
                self.state[parameter] = self.state[parameter] or _new_state(parameter)
            for parameter in (each for each in parameters if "codes_1" in self.state[each]):
                _update_compact(parameter, self.state[parameter], group)
            self._update_plain([p for p in parameters if "exp_avg" in self.state[p]], group)
        return loss

    def _update_plain(self, parameters: list[Tensor], group: dict[str, Any]) -> None:
        states = [self.state[each] for each in parameters]
        adamw(
            parameters,
            [each.grad for each in parameters if each.grad is not None],
            [each["exp_avg"] for each in states],
            [each["exp_avg_sq"] for each in states],
            [],
            [each["step"] for each in states],
            fused=True,
            amsgrad=False,
            beta1=group["betas"][0],
            beta2=group["betas"][1],
            lr=group["lr"],
            weight_decay=group["weight_decay"],
            eps=group["eps"],
            maximize=False,
        )

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state with its own types, which PyTorch would cast to those of the parameters."""
        super().load_state_dict({**state_dict, "state": {}})
        for saved, own in zip(state_dict["param_groups"], self.param_groups, strict=True):
            for number, parameter in zip(saved["params"], own["params"], strict=True):
                for key, value in state_dict["state"].get(number, {}).items():
                    moved = value.to(parameter.device) if isinstance(value, Tensor) else value
                    self.state[parameter][key] = moved


def _new_state(parameter: Tensor) -> dict[str, Any]:
    if not (is_compact(parameter) and parameter.is_contiguous()):
        return {
            "step": parameter.new_zeros((), dtype=torch.float32),
            "exp_avg": torch.zeros_like(parameter),
            "exp_avg_sq": torch.zeros_like(parameter),
        }
    num_blocks = math.ceil(parameter.numel() / STATE_BLOCK_VALUES)
    state: dict[str, Any] = {"step": 0}  # The kernel takes it from the host.
    for moment in (1, 2):
        state[f"codes_{moment}"] = parameter.new_zeros(parameter.numel(), dtype=torch.uint8)
        state[f"scales_{moment}"] = parameter.new_zeros(num_blocks, dtype=torch.float32)
        # With its own table, a state keeps its meaning in other releases of the library.
        state[f"table_{moment}"] = _table(is_signed=moment == 1).to(parameter.device, copy=True)
    return state


@functools.cache
def _table(is_signed: bool) -> Tensor:
    """Return the dequantisation table, which maps each 8-bit code to a value in [-1, 1]."""
    table: Tensor = load_kernels().create_dynamic_map(signed=is_signed)
    return table


def _update_compact(parameter: Tensor, state: dict[str, Any], group: dict[str, Any]) -> None:
    assert parameter.grad is not None
    state["step"] += 1
    vectors = (parameter.grad.reshape(-1), parameter.view(-1), state["codes_1"], state["codes_2"])
    has_kernel = parameter.device.type in GPUS_WITH_KERNEL
    device = parameter.device if has_kernel else torch.device("cpu")
    tables = [state[key].to(device) for key in ("table_1", "table_2")]
    width = CUDA_SLAB if has_kernel else CPU_SLAB
    for start in range(0, parameter.numel(), width):
        blocks = slice(start // STATE_BLOCK_VALUES, (start + width) // STATE_BLOCK_VALUES)
        slabs = [each_N[start : start + width] for each_N in vectors]
        slabs += [state[key][blocks] for key in ("scales_1", "scales_2")]
        moved = [each.to(device) for each in slabs]
        _update_slab(moved, tables, state["step"], group)
        if device != parameter.device:
            for slab, updated in zip(slabs[1:], moved[1:], strict=True):
                slab.copy_(updated)


def _update_slab(
    slabs: list[Tensor], tables: list[Tensor], step: int, group: dict[str, Any]
) -> None:
    """On CUDA, the kernel runs on the default stream, whichever stream is the current one."""
    gradient_S, values_S, first_S, second_S, first_K, second_K = slabs
    load_kernels().optimizer_update_8bit_blockwise(
        "adam",
        gradient_S,
        values_S,
        state1=first_S,
        state2=second_S,
        beta1=group["betas"][0],
        beta2=group["betas"][1],
        beta3=0.0,
        alpha=0.0,
        eps=group["eps"],
        step=step,
        lr=group["lr"],
        qmap1=tables[0],
        qmap2=tables[1],
        absmax1=first_K,
        absmax2=second_K,
        weight_decay=group["weight_decay"],
    )

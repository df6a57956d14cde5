"""Lets one base model hold several LoRA adapters, of which each call selects one for each row.

The selection belongs to a thread, because a server's engine and its `predict` share the model.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

from torch import Tensor, nn

_thread = threading.local()


class Update(NamedTuple):
    """What an adapter adds to a linear layer, in float32 and with its scaling applied."""

    down_RI: Tensor
    up_OR: Tensor


Updates = Mapping[str, Update]


@contextmanager
def selecting(adapters: str | Sequence[tuple[str, int]]) -> Iterator[None]:
    """Use one adapter for all rows, or each of several for its number of consecutive rows."""
    previous = getattr(_thread, "selection", None)
    _thread.selection = adapters
    try:
        yield
    finally:
        _thread.selection = previous


def add_selected(updates: Updates, rows_TI: Tensor, rows_TO: Tensor) -> None:
    """Add the selected adapters' updates to a layer's output. An adapter may have none."""
    selection = getattr(_thread, "selection", None)
    assert selection is not None, "the base model would respond in place of an adapter"
    if isinstance(selection, str):
        if (update := updates.get(selection)) is not None:
            _add(update, rows_TI, rows_TO)
        return
    start = 0
    for adapter, num_rows in selection:
        if (update := updates.get(adapter)) is not None:
            _add(update, rows_TI[start : start + num_rows], rows_TO[start : start + num_rows])
        start += num_rows
    if start != len(rows_TI):
        raise ValueError(f"a layer with adapters got {len(rows_TI)} rows for {start} tokens")


def _add(update: Update, rows_TI: Tensor, rows_TO: Tensor) -> None:
    rows_TO.addmm_(nn.functional.linear(rows_TI, update.down_RI), update.up_OR.t())


class AdaptedLinear(nn.Module):
    """A linear layer with the updates of several adapters. It has the attributes of that layer."""

    def __init__(self, base_layer: nn.Module) -> None:
        super().__init__()
        self.base_layer = base_layer
        self.updates: dict[str, Update] = {}

    def __getattr__(self, name: str) -> Any:
        layer = super().__getattr__("base_layer")
        return layer if name == "base_layer" else getattr(layer, name)

    def forward(self, inputs: Tensor) -> Tensor:
        outputs: Tensor = self.base_layer(inputs)
        rows_TO = outputs.reshape(-1, outputs.shape[-1]).float()
        add_selected(self.updates, inputs.reshape(-1, inputs.shape[-1]).float(), rows_TO)
        return rows_TO.view(outputs.shape).to(outputs.dtype)


def attach(base: nn.Module, adapter: str, updates: Updates) -> None:
    """Add an adapter's updates, by the name of their layer, to a model that is on its device."""
    for name, update in updates.items():
        if not isinstance(layer := base.get_submodule(name), AdaptedLinear):
            base.set_submodule(name, layer := AdaptedLinear(layer))
        device = next(layer.parameters()).device
        layer.updates[adapter] = Update(*(each.to(device) for each in update))


def lora_update(layer: Any) -> Update | None:
    """Return the update of a PEFT layer, or None unless it is plain LoRA on a linear layer."""
    return read() if (read := lora_reader(layer)) else None


def lora_reader(layer: Any) -> Callable[[], Update] | None:
    """Return a function that reads a plain LoRA layer's update, and keeps only its parameters."""
    from peft.tuners import lora

    if type(layer) is not lora.Linear or len(layer.active_adapters) != 1:
        return None
    name = layer.active_adapters[0]
    is_plain = name in layer.lora_A and not (layer.lora_variant or layer.lora_bias[name])
    if not is_plain or layer.merged or layer.disable_adapters:
        return None
    down_RI = layer.lora_A[name].weight
    up_OR = layer.lora_B[name].weight
    scaling = layer.scaling[name]
    return lambda: Update(down_RI.detach().float(), up_OR.detach().float() * scaling)


def adapts_only_dense_layers(model: nn.Module, blocks: Sequence[nn.Module]) -> bool:
    """Check that each adapted layer gets all tokens in order, unlike a routed expert or a head."""
    inside = {part for block in blocks for part in block.modules()}
    lists = (each for each in inside if isinstance(each, nn.ModuleList | nn.ModuleDict))
    dense = inside - {part for each in lists for part in each.modules()}
    return all(part in dense for part in model.modules() if isinstance(part, AdaptedLinear))

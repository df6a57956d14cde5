"""Pins the tensors that a user's model holds outside its state dict, which a run does not store.

A checksum tolerates rounding, because machines may compute a tensor or choose its type differently.
"""

from __future__ import annotations

import math
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from coterie.errors import CheckpointError
from coterie.machine.compute.torch_device import fork_random_state
from coterie.machine.dependencies.torch_internals import COMPILED_PREFIX
from coterie.runs.contents import Contents
from coterie.runs.log.event_text import join_some
from coterie.runs.signature import (
    MAX_NAME_CHARS,
    MAX_UNSTORED,
    Checksum,
    changed_tensors,
    checksums_agree,
)
from coterie.tasks.datasets.contents.summary import summarize_values

MAX_VALUES = 8192  # of each tensor, so that a large model does not delay the first step
MAX_DEPTH = 2  # of the containers and plain objects in which modules are looked for
MAX_ITEMS = 200  # of each container
# Training may wrap the module that predictions use.
PREFIXES = ("", "encoder.", "model.", "module.", COMPILED_PREFIX)
CHANGED = (
    "The values of {} are not those with which the run was trained. The run does not store them, "
    "because they are not in the model's `state_dict`. Restore the base model or the code that "
    "they come from, or start a new run."
)
CHANGED_IN_SCRIPT = (
    "The initial values of {} differ from those of the checkpoint, and are not in the model's "
    "`state_dict`. If they belong to a frozen base model, restore that or start a new run."
)


def pin_unstored(model: nn.Module) -> dict[str, Checksum]:
    """Return the checksum of each tensor outside the state dict, starting with the parameters."""
    tensors = _unstored(model)
    names = sorted(tensors, key=lambda name: not isinstance(tensors[name], nn.Parameter))
    return {name: _checksum(tensors[name]) for name in names[:MAX_UNSTORED]}


def summarize_unstored(model: nn.Module) -> Contents:
    """Summarise all values of the parameters outside the state dict, by their type.

    Machines may load such weights in different types, and then compare only their checksums.
    """
    by_type = defaultdict(list)
    for _, tensor in sorted(_unstored(model).items()):
        if isinstance(tensor, nn.Parameter):
            by_type[str(tensor.dtype).removeprefix("torch.")].append(tensor)
    return {
        f"its {dtype} weights ({len(tensors)})": summarize_values(tensors)
        for dtype, tensors in by_type.items()
    }


def check_unstored(
    model: nn.Module, pinned: Mapping[str, Sequence[float]], compute: Callable[[], object]
) -> str:
    """Raise CheckpointError if `compute` needs a tensor that has changed since it was pinned.

    Returns:
        A warning if tensors have changed, and `compute` cannot show whether they matter.
    """
    changed = {}
    for name, tensor in _unstored(model).items() if pinned else ():
        before = next((pinned[p + name] for p in PREFIXES if p + name in pinned), None)
        if before and not checksums_agree(before, _checksum(tensor)):
            changed[name] = tensor
    if not changed:
        return ""
    reads = _Reads()
    outputs: list[Tensor] = []
    with suppress(Exception), reads:  # The user's module may raise anything.
        outputs = _outputs_of(model, compute)
    read = {name: tensor for name, tensor in changed.items() if id(tensor) in reads.ids}
    needed = [name for name, tensor in read.items() if isinstance(tensor, nn.Parameter)]
    is_measured = False
    if outputs and not needed:
        # Other tensors may be scratch space, or may only tell the model its device.
        with suppress(Exception):
            needed = [name for name in read if _matters(read[name], model, compute, outputs)]
            is_measured = True
    if needed:
        raise CheckpointError(CHANGED.format(join_some(needed, ", ")))
    return "" if is_measured else CHANGED.format(join_some([*changed], ", "))


def _outputs_of(model: nn.Module, compute: Callable[[], object]) -> list[Tensor]:
    """Return copies of the tensors that the model returns while `compute` runs."""
    found: list[Tensor] = []

    def keep(value: Any) -> None:
        if isinstance(value, Tensor):
            found.append(value.clone())
        elif isinstance(value, Mapping | list | tuple):
            for each in value.values() if isinstance(value, Mapping) else value:
                keep(each)

    hook = model.register_forward_hook(lambda _, __, returned: keep(returned))
    with hook, fork_random_state(), torch.no_grad():
        compute()
    return found


def _matters(
    tensor: Tensor, model: nn.Module, compute: Callable[[], object], outputs: Sequence[Tensor]
) -> bool:
    """Check whether the model's outputs change if a tensor gets other values."""
    own = tensor.detach().clone()
    try:
        tensor.detach().copy_(own.roll(1) + 1 if own.is_floating_point() else own.roll(1))
        pairs = zip(outputs, _outputs_of(model, compute), strict=True)
        return not all(torch.allclose(a, b, 1e-3, 1e-5, equal_nan=True) for a, b in pairs)
    finally:
        tensor.detach().copy_(own)


def check_resumed(
    model: nn.Module,
    before: Mapping[str, Any],
    now: Mapping[str, Any],
    compute: Callable[[], object] | None,
) -> list[str]:
    """Compare a model's pins with a checkpoint's, and return warnings or raise CheckpointError.

    A script has no `compute`, so it is taken to read all its parameters.
    """
    files = now["processor_files"]
    if changed := [n for n, old in before["processor_files"].items() if files.get(n, old) != old]:
        raise CheckpointError(
            "The base model has changed since the checkpoint, and differs in "
            f"{', '.join(changed)}. Restore it, or start a new run."
        )
    # The initial values are compared first, because training itself may change such tensors.
    pinned = before["unstored_weights"]
    if compute and pinned != now["unstored_weights"]:
        return [*filter(None, [check_unstored(model, pinned, compute)])]
    if not (changed := changed_tensors(pinned, now["unstored_weights"])):
        return []
    tensors = _unstored(model)
    if parameters := [name for name in changed if isinstance(tensors.get(name), nn.Parameter)]:
        raise CheckpointError(CHANGED.format(join_some(parameters, ", ")))
    return [CHANGED_IN_SCRIPT.format(join_some(changed, ", "))]


class _Reads(TorchFunctionMode):
    """Collects the IDs of the arguments of torch's functions."""

    def __init__(self) -> None:
        super().__init__()
        self.ids: set[int] = set()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        for value in (*args, *(kwargs or {}).values()):
            self.ids.update(map(id, value if isinstance(value, list | tuple) else [value]))
        return func(*args, **(kwargs or {}))


def _unstored(model: nn.Module) -> dict[str, Tensor]:
    state = model.state_dict(keep_vars=True)  # The user's method may rename or copy tensors.
    stored = {each.data_ptr() for each in state.values() if _is_plain(each)}
    found = {}
    for prefix, module in _reachable_modules(model):
        own = [*module.named_parameters(recurse=False), *module.named_buffers(recurse=False)]
        for name, value in (*own, *vars(module).items()):
            if _is_plain(value) and value.data_ptr() not in stored and prefix + name not in state:
                found[(prefix + name)[-MAX_NAME_CHARS:]] = value
    return found


def _is_plain(value: Any) -> bool:
    if type(value) not in (Tensor, nn.Parameter) or value.layout != torch.strided:
        return False
    return not (value.is_meta or value.is_nested or value.is_quantized or value.is_complex())


def _reachable_modules(model: nn.Module) -> list[tuple[str, nn.Module]]:
    """Return the submodules, and the modules in their attributes and in their files' globals."""
    found = [(name and f"{name}.", each) for name, each in model.named_modules()]
    seen = {id(each) for _, each in found}
    files = set[str]()
    for prefix, module in found:  # The list grows during the loop.
        held = [(prefix + name, each) for name, each in module.named_children()]
        for name, value in vars(module).items():
            held += _modules_in(prefix + name, value, MAX_DEPTH)
        if (file := type(module).__module__) not in files:
            files.add(file)
            for name, value in [*getattr(sys.modules.get(file), "__dict__", {}).items()]:
                held += _modules_in(f"global {name}", value, 0)
        for name, each in held:
            if id(each) not in seen:
                seen.add(id(each))
                found.append((f"{name}.", each))
    return found


def _modules_in(name: str, value: Any, depth: int) -> Iterator[tuple[str, nn.Module]]:
    kind = type(value)  # `isinstance` would make a lazy proxy load its object.
    if issubclass(kind, nn.Module):
        yield name, value
    elif depth and not issubclass(kind, type | ModuleType):
        items: Any = ()
        if issubclass(kind, list | tuple):
            items = enumerate(value)
        elif issubclass(kind, dict):
            items = value.items()
        elif kind.__dictoffset__:
            items = getattr(value, "__dict__", {}).items()
        for key, item in [*islice(items, MAX_ITEMS)]:
            yield from _modules_in(f"{name}.{key}", item, depth - 1)


def _checksum(tensor: Tensor) -> Checksum:
    flat = tensor.detach().flatten()
    stride = math.ceil(len(flat) / MAX_VALUES) | 1  # An even one would often stay in one column.
    values = flat[::stride].contiguous().cpu().float().nan_to_num(0.0, 0.0, 0.0).double().numpy()
    draws = np.random.RandomState(0).uniform(-1, 1, len(values))  # Its stream never changes.
    precision = torch.finfo(tensor.dtype).eps if tensor.is_floating_point() else 0.0
    return float(values @ draws), math.sqrt(values @ values), precision

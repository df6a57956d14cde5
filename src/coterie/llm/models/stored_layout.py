"""Maps the tensors in a model's files to its parameters.

Their names can differ, and transformers fuses some tensors while it loads them, such as those of
experts. This is the only module of a shard that uses the library's conversion rules. Without them,
models whose files need no conversion still load, and the others are refused.
"""

from __future__ import annotations

import copy
import functools
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from coterie.data.pretrained.errors import check_weights, contradiction
from coterie.data.pretrained.weights_files import TensorInfo
from coterie.errors import JobError, quoted
from coterie.llm.quantization.frozen import kept_exactly
from coterie.llm.quantization.quantized import BITSANDBYTES, Quantization, check_readable
from coterie.llm.quantization.quantized_files import PackedWeight, packed_weights, unpacked_names
from coterie.llm.quantization.quantized_matrix import transposed


@dataclass
class StoredGroup:
    """Stored tensors that together give the parameter `target`, and sometimes its siblings."""

    target: str
    converter: Any = None
    members: dict[str, str | None] = field(default_factory=dict)  # name to the pattern it matched
    packed: dict[str, PackedWeight] = field(default_factory=dict)  # the quantized members

    @property
    def sources(self) -> list[str]:
        """The names of the tensors in the files, which include the scales of quantized ones."""
        return [
            source
            for name in self.members
            for source in (self.packed[name].parts.values() if name in self.packed else [name])
        ]

    def load(self, model: Any, read: Callable[[str], Tensor]) -> dict[str, Tensor]:
        """Read the tensors, and return them under the names of the model's state dict.

        A quantized weight is returned as a `FrozenWeight` in float32.
        """
        if not self.packed:
            return self.convert(model, read)
        source = model.config.name_or_path
        try:
            found = self.convert(model, lambda name: self.read_member(model, read, name))
        except (RuntimeError, ValueError, KeyError) as error:
            reason = f"the quantized {self.target} cannot be read ({quoted(error):.200})"
            raise contradiction(source, reason) from error
        shapes = [(name, each.shape, _tensor(model, name).shape) for name, each in found.items()]
        check_weights(source, mismatched=[each for each in shapes if each[1] != each[2]])
        return {name: kept_exactly(each) for name, each in found.items()}

    def read_member(self, model: Any, read: Callable[[str], Tensor], name: str) -> Tensor:
        """Read one of the group's tensors, in the layout of an unquantized checkpoint."""
        if name not in self.packed:
            return read(name)
        weight = self.packed[name].read(read)
        return transposed(weight) if self.is_transposed(model) else weight

    def is_transposed(self, model: Any) -> bool:
        """Return whether bitsandbytes has turned a `Conv1D` of GPT-2 into a linear layer."""
        from transformers.pytorch_utils import Conv1D

        is_bnb = any(each.quantization.method == BITSANDBYTES for each in self.packed.values())
        return is_bnb and isinstance(model.get_submodule(self.target.rpartition(".")[0]), Conv1D)

    def describe(self, model: Any, index: Mapping[str, TensorInfo]) -> dict[str, Tensor]:
        """Return the result of `load` on the meta device, without reading anything."""
        order = -1 if self.is_transposed(model) else 1

        def empty(name: str) -> Tensor:
            if name not in self.packed:
                return torch.empty(index[name][1], device="meta")
            width = _tensor(model, self.target).shape[::order][-1]
            return torch.empty(self.packed[name].shape(index, width)[::order], device="meta")

        return self.convert(model, empty)

    def unconvert(
        self, model: Any, converted: Mapping[str, Tensor], members: Mapping[str, Tensor]
    ) -> dict[str, Tensor]:
        """Return float32 members, shaped like `members`, that `convert` turns into `converted`.

        Converting the positions of the values shows where each one comes from.
        """
        # Position 0 is left free for the zeros with which a conversion may pad.
        sizes = [each.numel() for each in members.values()]

        def split(flat: Tensor) -> dict[str, Tensor]:
            parts = zip(members.items(), torch.split(flat[1:], sizes), strict=True)
            return {name: part.view(like.shape) for (name, like), part in parts}

        values = torch.cat([torch.zeros(1), *(each.flatten().float() for each in members.values())])
        dtype = torch.int32 if len(values) < 1 << 31 else torch.int64
        with suppress(RuntimeError, IndexError):  # A conversion that computes has no positions.
            origins = self.convert(model, split(torch.arange(len(values), dtype=dtype)).__getitem__)
            for name in converted:
                values[origins.pop(name)] = converted[name].float()
            found = self.convert(model, split(values).__getitem__)
            if all(torch.equal(found[name], each.float()) for name, each in converted.items()):
                return split(values)
        raise JobError(
            f"The weight {self.target} cannot be written in the layout of the base model's files. "
            "On a machine that can hold the model, open the run with coterie.load and call "
            "save_pretrained."
        )

    def convert(self, model: Any, read: Callable[[str], Tensor]) -> dict[str, Tensor]:
        """Return the model's tensors for members in floating point."""
        if self.converter is None:
            return {self.target: read(next(iter(self.members)))}
        converter = copy.deepcopy(self.converter)
        for name, pattern in self.members.items():
            converter.add_tensor(self.target, name, pattern, functools.partial(read, name))
        found = converter.convert(self.target, model=model, config=model.config)
        return {name: each[0] if isinstance(each, list) else each for name, each in found.items()}


def stored_groups(model: Any, stored_names: Iterable[str]) -> list[StoredGroup]:
    """Group stored tensors by the parameter that they belong to, and omit the unused ones."""
    state = model.state_dict()
    rules = _conversion_rules(model)
    names = list(stored_names)
    quantization = stored_quantization(model)
    check_readable(model.config.name_or_path, quantization, "split")
    packed = packed_weights(names, quantization)
    groups: dict[str, StoredGroup] = {}
    # Experts are stacked in this order.
    for name in sorted(unpacked_names(names, packed), key=_natural_order):
        renamed, converter, pattern = _apply(rules, name)
        target = _find(renamed, state, model.base_model_prefix)
        if target is None:
            target = _find(name, state, model.base_model_prefix)
            converter = None
        if target is not None:
            group = groups.setdefault(target, StoredGroup(target, converter))
            group.members[name] = pattern
            if name in packed:
                group.packed[name] = packed[name]
    return [*groups.values()]


def stored_quantization(model: Any) -> Quantization | None:
    """Return the format of the checkpoint for which `empty_model` has built a model."""
    return getattr(model, "stored_quantization", None)


def check_stored(
    model: Any, index: Mapping[str, TensorInfo], needed: Collection[Tensor] | None = None
) -> None:
    """Raise JobError unless files have a model's tensors, or the `needed` ones. None is read."""
    state = model.state_dict(keep_vars=True)
    source = model.config.name_or_path
    needed = set(state.values() if needed is None else needed)
    found: dict[str, Tensor] = {}
    for group in stored_groups(model, index):
        if state[group.target] in needed:
            if state[group.target].is_floating_point():
                _check_scales(source, group, index)
            try:
                found |= group.describe(model, index)
            except (RuntimeError, ValueError) as error:
                raise contradiction(source, f"the parts of {group.target} do not fit") from error
    missing = needed - {state[name] for name in found}  # Tied weights need only one of their names.
    check_weights(
        source,
        [name for name, tensor in state.items() if tensor in missing],
        [
            (n, each.shape, state[n].shape)
            for n, each in found.items()
            if each.shape != state[n].shape
        ],
    )


def _check_scales(source: str, group: StoredGroup, index: Mapping[str, TensorInfo]) -> None:
    for name in sorted(group.members.keys() - group.packed.keys()):
        if index[name][0].itemsize == 1 and index[name][0] != torch.bool:
            raise JobError(
                f"{source} stores {name} in 8 bits or fewer, but not in a known layout of "
                "bitsandbytes, FP8 or MXFP4. Check `quantization_config` in its config.json, or "
                "choose the original model."
            )


def _tensor(model: Any, name: str) -> Tensor:
    module, _, attribute = name.rpartition(".")
    tensor: Tensor = getattr(model.get_submodule(module), attribute)
    return tensor


def _conversion_rules(model: Any) -> list[Any]:
    """Return the rules that rename a tensor, followed by those that convert it."""
    try:
        from transformers.conversion_mapping import get_model_conversion_mapping
    except ImportError:
        return []
    return sorted(get_model_conversion_mapping(model), key=_converts)


def _converts(rule: Any) -> bool:
    return hasattr(rule, "operations")


def _apply(rules: Iterable[Any], name: str) -> tuple[str, Any, str | None]:
    for rule in rules:
        name, pattern = rule.rename_source_key(name)
        if pattern is not None and _converts(rule):
            return name, rule, pattern
    return name, None, None


def _find(name: str, names: Collection[str], prefix: str) -> str | None:
    """Find a name with or without the base model's prefix, which some files omit."""
    forms = (name, f"{prefix}.{name}", name.removeprefix(f"{prefix}."))
    return next((form for form in forms if form in names), None)


def _natural_order(name: str) -> str:
    return re.sub(r"\d+", lambda number: number[0].zfill(9), name)

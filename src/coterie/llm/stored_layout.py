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
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from coterie.data.pretrained.errors import check_weights, contradiction
from coterie.data.pretrained.weights_files import TensorInfo


@dataclass
class StoredGroup:
    """Stored tensors that together give the parameter `target`, and sometimes its siblings."""

    target: str
    converter: Any = None
    sources: dict[str, str | None] = field(default_factory=dict)  # name to the pattern it matched

    def load(self, model: Any, read: Callable[[str], Tensor]) -> dict[str, Tensor]:
        """Read the tensors, and return them under the names of the model's state dict."""
        if self.converter is None:
            return {self.target: read(next(iter(self.sources)))}
        converter = copy.deepcopy(self.converter)
        for name, pattern in self.sources.items():
            converter.add_tensor(self.target, name, pattern, functools.partial(read, name))
        found = converter.convert(self.target, model=model, config=model.config)
        return {name: each[0] if isinstance(each, list) else each for name, each in found.items()}


def stored_groups(model: Any, stored_names: Iterable[str]) -> list[StoredGroup]:
    """Group stored tensors by the parameter that they belong to, and omit the unused ones."""
    state, rules = model.state_dict(), _conversion_rules(model)
    names = sorted(stored_names, key=_natural_order)  # experts are stacked in this order
    groups: dict[str, StoredGroup] = {}
    for name in names:
        renamed, converter, pattern = _apply(rules, name)
        target = _find(renamed, state, model.base_model_prefix)
        if target is None:
            target, converter = _find(name, state, model.base_model_prefix), None
        if target is not None:
            groups.setdefault(target, StoredGroup(target, converter)).sources[name] = pattern
    return [*groups.values()]


def check_stored(
    model: Any, index: Mapping[str, TensorInfo], needed: Collection[Tensor] | None = None
) -> None:
    """Raise JobError unless files have a model's tensors, or the `needed` ones. None is read."""
    state, source = model.state_dict(keep_vars=True), model.config.name_or_path
    needed = set(state.values() if needed is None else needed)
    found: dict[str, Tensor] = {}
    for group in stored_groups(model, index):
        if state[group.target] in needed:
            try:
                found |= group.load(model, lambda name: torch.empty(index[name][1], device="meta"))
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

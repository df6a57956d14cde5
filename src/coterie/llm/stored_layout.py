"""Maps the tensors in a model's files to its parameters.

Their names can differ, and transformers fuses some tensors while it loads them, such as those of
experts. This is the only module of a shard that uses the library's conversion rules. Without them,
models whose files need no conversion still load, and the others are refused.
"""

from __future__ import annotations

import copy
import functools
import re
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor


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

"""Withholds the saved variables that may hold samples from a rank on a new machine.

They count as values that cannot be restored. A batch is replaced before the script reads it again,
and any other value is rebuilt by repeating the finished steps with that machine's own data.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor

from coterie.scripts.ranks.restore.capture import SEPARATOR, TRAINED
from coterie.scripts.ranks.restore.script_state import GENERATORS

HARMLESS_KINDS = ("object", "sequence", "alias", "generator", "ignored")  # They hold no values.


def without_samples(
    record: Mapping[str, Any], known: Sequence[Mapping[str, Any]], tensors: Mapping[str, Tensor]
) -> dict[str, Any]:
    """Return a rank's record for a machine on which the `known` records were saved."""
    nodes = {}
    digests = []
    withheld = set[str]()
    parsed = {path: json.loads(node) for path, node in record["nodes"].items()}
    # A scheduler keeps a list of the learning rates, which the optimizer has anyway.
    settings = {v for p, (k, _, v) in parsed.items() if k == "scalar" and p.startswith(TRAINED)}
    for path, (kind, name, content) in sorted(parsed.items()):
        parts = path.split(SEPARATOR)
        above = {SEPARATOR.join(parts[:num]) for num in range(1, len(parts) + 1)}
        node = record["nodes"][path]
        if above & withheld:  # The keys of a dictionary are part of the paths below it.
            continue
        is_known = any(each["nodes"].get(path) == node for each in known)
        is_known |= kind == "scalars" and settings.issuperset(content)
        is_state = len(parts) == 1 or parts[0] in (TRAINED, GENERATORS)
        if is_state or is_known or _is_harmless(kind, content, tensors):
            nodes[path] = node
            digests += [content["digest"]] if kind == "tensor" else []
        else:
            nodes[path] = json.dumps(["opaque", name, "withheld"])
            withheld.add(path)
    return {**record, "nodes": nodes, "digests": digests}


def _is_harmless(kind: str, content: Any, tensors: Mapping[str, Tensor]) -> bool:
    """Check for a structure, or for a single number such as a counter or a loss."""
    if kind == "tensor":
        return not tensors[content["digest"]].ndim
    if kind in ("scalar", "number"):
        return not isinstance(content[1] if kind == "number" else content, str)
    return kind in HARMLESS_KINDS

"""Keeps the index of `enumerate(loader)` equal to the batch's position in its epoch.

A step is repeated after a failure, and a returning agent begins within an epoch. Scripts use the
index to decide when to step and to reduce, so it must not depend on either.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import torch

from coterie.scripts.adapters.script_sources import read_modules


class BatchNumbering:
    """Counts the training batches that a script receives.

    >>> numbering = BatchNumbering()
    >>> batches = (numbering.note_batch(*each) for each in enumerate([2, 3, 3, 4]))
    >>> [index for index, _ in numbering.enumerate(batches)]
    [2, 3, 3, 4]
    """

    def __init__(self) -> None:
        self._num_epochs = self._offset = 0

    def note_batch(self, number: int, index: int | None) -> None:
        """Record the number of a batch in this iteration, and its index in the epoch if known."""
        if number == 0:
            self._num_epochs = self._num_epochs + 1
            self._offset = 0
        if index is not None:
            self._offset = index - number

    def install(self) -> None:
        """Replace `enumerate` in the script and in those of its own modules that are imported."""
        main = sys.modules["__main__"]
        own = read_modules(Path(str(main.__file__)))
        names = {path.parent.name if path.stem == "__init__" else path.stem for path in own}
        found = [each for name, each in [*sys.modules.items()] if name.split(".")[-1] in names]
        for module in (main, *found):
            if Path(getattr(module, "__file__", None) or "").resolve() in own:
                vars(module).setdefault("enumerate", self.enumerate)

    def enumerate(self, iterable: Iterable[Any], start: int = 0) -> Iterator[tuple[int, Any]]:
        """Act like the built-in function, unless the first item begins an epoch."""
        pairs = enumerate(iterable, start)
        return pairs if torch.compiler.is_compiling() else self._renumber(pairs)

    def _renumber(self, pairs: Iterator[tuple[int, Any]]) -> Iterator[tuple[int, Any]]:
        epoch = self._num_epochs + 1
        offset = 0
        is_followed = True
        for number, item in pairs:
            is_followed = is_followed and self._num_epochs == epoch
            offset = self._offset if is_followed else offset
            yield number + offset, item

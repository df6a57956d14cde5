"""The state of a model that local steps may change, but that agents do not exchange.

It consists of frozen parameters, the buffers that `GlobalBuffers` leaves out, and the extra state
of modules. Each agent keeps its own values from the last committed round.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass
from itertools import chain
from typing import Any

from torch import Tensor, nn

from coterie.errors import TrainingError
from coterie.machine.compute.host_copies import copy_from_host
from coterie.machine.dependencies.torch_internals import tree_leaves
from coterie.training.checksums import checksums_by_key
from coterie.training.serialization import is_plain

# More than this is usually a constant base model, so a tensor is copied only once it has changed.
MAX_COPIED_BYTES = 128 << 20


@dataclass
class LocalValues:
    """The state at one moment."""

    checksums: dict[str, bytes]
    tensors: dict[str, Tensor]  # in main memory
    extra: list[Any]
    was_loaded: bool = False  # for an evaluation, a checkpoint or a newcomer


class LocalState:
    """Returns a model to its `committed` values, except for the tensors from `get_excluded`."""

    def __init__(self, model: nn.Module, get_excluded: Callable[[], Iterable[Tensor]]) -> None:
        self._model = model
        self._get_excluded = get_excluded
        self._modules = [each for each in model.modules() if _has_extra_state(each)]
        tensors = self._candidates()
        self._first_names = set(tensors)
        is_large = sum(each.nbytes for each in tensors.values()) > MAX_COPIED_BYTES
        self._uncopied = checksums_by_key(tensors) if is_large else {}
        self._num_rounds = 0
        self.committed = LocalValues({}, {}, [])
        self.committed = self._copy(self._tensors())

    def copy_for_round(self) -> LocalValues:
        """Return the values that become the committed ones if the current round counts."""
        self._num_rounds += 1
        if self._num_rounds.bit_count() == 1:  # Reading a base model in every round would be slow.
            for name in self._changed_without_copy():
                del self._uncopied[name]
        return self._copy(self._tensors())

    def discard_steps(self) -> None:
        """Load the committed values for good, or raise TrainingError if some have no copy."""
        tensors = self._tensors()
        # Before the first round, no score can belong to the lost values.
        if self._num_rounds and (names := self._changed_without_copy() or self._late(tensors)):
            raise TrainingError(
                f"Timed rounds cannot undo the last steps in `{names[0]}`, because it began to "
                "change late in the run. Resume with fixed rounds, such as `diloco(32)`."
            )
        self._load(self.committed, checksums_by_key(tensors))

    @contextmanager
    def loaded(self) -> Iterator[None]:
        """Give the model the committed values temporarily."""
        kept = {k: v for k, v in self._plain_tensors().items() if k in self.committed.tensors}
        local = self._copy(self._tensors() | kept)  # A buffer may have its first shape again.
        self._load(self.committed, local.checksums)
        try:
            yield
        finally:
            # A score may now belong to the tensors that have appeared since the round.
            new = {k: v for k, v in self._tensors().items() if k not in self.committed.tensors}
            if new:
                values = self._copy(new)
                self.committed.checksums.update(values.checksums)
                self.committed.tensors.update(values.tensors)
            self.committed.was_loaded = True
            self._load(local, self.committed.checksums)

    def _copy(self, tensors: dict[str, Tensor]) -> LocalValues:
        checksums = checksums_by_key(tensors)
        copies = {}
        for name, tensor in tensors.items():
            if checksums[name] == self.committed.checksums.get(name):
                copies[name] = self.committed.tensors[name]
            else:
                copies[name] = tensor.detach().to("cpu", copy=True)
        extra = [module.get_extra_state() for module in self._modules]
        leaves = (each for each in tree_leaves(extra) if isinstance(each, Tensor))
        clones = {id(each): each.detach().clone() for each in leaves}  # They may have a graph.
        return LocalValues(checksums, copies, deepcopy(extra, memo=clones))

    def _load(self, values: LocalValues, current: dict[str, bytes]) -> None:
        tensors = self._plain_tensors()
        for name, saved in values.tensors.items():
            if name not in tensors or values.checksums[name] == current.get(name):
                continue
            if tensors[name].shape == saved.shape:
                copy_from_host(tensors[name], saved)
            elif name in self._model.state_dict(keep_vars=True):
                tensors[name].data = saved.to(tensors[name].device, copy=True)
        for module, state in zip(self._modules, deepcopy(values.extra), strict=True):
            module.set_extra_state(state)

    def _late(self, names: Iterable[str]) -> list[str]:
        """Return the tensors that were created or first resized after a possible evaluation."""
        committed = self.committed
        return [name for name in names if committed.was_loaded and name not in committed.tensors]

    def _changed_without_copy(self) -> list[str]:
        now = checksums_by_key({k: v for k, v in self._candidates().items() if k in self._uncopied})
        return [name for name in now if now[name] != self._uncopied[name]]

    def _tensors(self) -> dict[str, Tensor]:
        """Return the tensors to copy. A new or resized buffer that is not saved is a cache."""
        tensors = self._candidates()
        if caches := tensors.keys() - self._first_names:
            caches -= set(self._model.state_dict(keep_vars=True))
        return {k: v for k, v in tensors.items() if k not in caches and k not in self._uncopied}

    def _candidates(self) -> dict[str, Tensor]:
        excluded = set(map(id, self._get_excluded()))
        return {k: v for k, v in self._plain_tensors().items() if id(v) not in excluded}

    def _plain_tensors(self) -> dict[str, Tensor]:
        named = chain(self._model.named_parameters(), self._model.named_buffers())
        return {name: each for name, each in named if is_plain(each)}


def _has_extra_state(module: nn.Module) -> bool:
    names = "get_extra_state", "set_extra_state"
    return all(getattr(type(module), name) is not getattr(nn.Module, name) for name in names)

"""The state of a model that local steps may change, but that agents do not exchange.

It consists of frozen parameters, the buffers that `GlobalBuffers` leaves out, and the extra state
of modules. Each agent keeps its own values from the last committed round.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from itertools import chain
from typing import Any, NamedTuple

from torch import Tensor, nn

from coterie.errors import TrainingError
from coterie.machine.compute.host_copies import copy_from_host
from coterie.machine.dependencies.torch_internals import tree_leaves
from coterie.training.checksums import Checksums
from coterie.training.serialization import is_plain

# More than this is usually a constant base model, so a tensor is copied only once it has changed.
MAX_COPIED_BYTES = 128 << 20


class LocalValues(NamedTuple):
    """The state at one moment."""

    checksums: dict[str, bytes]
    tensors: dict[str, Tensor]  # in main memory
    extra: list[Any]


class LocalState:
    """Returns a model to its `committed` values, except for the tensors from `get_excluded`."""

    def __init__(self, model: nn.Module, get_excluded: Callable[[], Iterable[Tensor]]) -> None:
        self._model = model
        self._get_excluded = get_excluded
        self._modules = [each for each in model.modules() if _has_extra_state(each)]
        tensors = self._candidates()
        self._first_names = set(tensors)
        is_large = sum(each.nbytes for each in tensors.values()) > MAX_COPIED_BYTES
        self._uncopied = _checksums(tensors) if is_large else {}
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
        # Before the first round, no score can belong to the lost values.
        if self._num_rounds and (names := self._changed_without_copy()):
            raise TrainingError(
                f"Timed rounds cannot undo the last steps in `{names[0]}`, because it began to "
                "change late in the run. Resume with fixed rounds, such as `diloco(32)`."
            )
        tensors = self._tensors()
        self._load(tensors, self.committed, _checksums(tensors))

    @contextmanager
    def loaded(self) -> Iterator[None]:
        """Give the model the committed values temporarily."""
        tensors = self._tensors()
        local = self._copy(tensors)
        self._load(tensors, self.committed, local.checksums)
        try:
            yield
        finally:
            self._load(self._tensors(), local, self.committed.checksums)

    def _copy(self, tensors: dict[str, Tensor]) -> LocalValues:
        checksums = _checksums(tensors)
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

    def _load(
        self, tensors: dict[str, Tensor], values: LocalValues, current: dict[str, bytes]
    ) -> None:
        for name, saved in values.tensors.items():
            has_changed = name in tensors and values.checksums[name] != current.get(name)
            if has_changed and tensors[name].shape == saved.shape:
                copy_from_host(tensors[name], saved)
        for module, state in zip(self._modules, deepcopy(values.extra), strict=True):
            module.set_extra_state(state)

    def _changed_without_copy(self) -> list[str]:
        now = _checksums({k: v for k, v in self._candidates().items() if k in self._uncopied})
        return [name for name in now if now[name] != self._uncopied[name]]

    def _tensors(self) -> dict[str, Tensor]:
        """Return the tensors to copy. A new or resized buffer that is not saved is a cache."""
        tensors = self._candidates()
        if caches := tensors.keys() - self._first_names:
            caches -= set(self._model.state_dict(keep_vars=True))
        return {k: v for k, v in tensors.items() if k not in caches and k not in self._uncopied}

    def _candidates(self) -> dict[str, Tensor]:
        excluded = set(map(id, self._get_excluded()))
        named = chain(self._model.named_parameters(), self._model.named_buffers())
        return {name: each for name, each in named if id(each) not in excluded and is_plain(each)}


def _has_extra_state(module: nn.Module) -> bool:
    names = "get_extra_state", "set_extra_state"
    return all(getattr(type(module), name) is not getattr(nn.Module, name) for name in names)


def _checksums(tensors: dict[str, Tensor]) -> dict[str, bytes]:
    pairs = zip(tensors.items(), Checksums([*tensors.values()]).read(), strict=True)
    return {name: f"{each.shape}".encode() + checksum for (name, each), checksum in pairs}

"""Describes the objects of a running script as nodes that can be compared and stored.

A node is the JSON text of `[kind, type, content]`, and its path leads from a root through
attributes and items. A tensor is named by its digest. No method of the script's objects is called,
because a `state_dict` may issue collectives.
"""

from __future__ import annotations

import contextlib
import enum
import hashlib
import io
import itertools
import json
import logging
import operator
import weakref
from argparse import Namespace
from collections import UserDict, deque
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass, field
from pathlib import PurePath
from types import CellType, FunctionType, GeneratorType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset, Sampler

from coterie.debug_log import log_fallback
from coterie.errors import CheckpointError
from coterie.machine.dependencies.newer_types import FROZEN_DICTS
from coterie.scripts.ranks.restore.generators import GENERATOR_TYPES, read_generator
from coterie.scripts.ranks.restore.unrestored import Unrestored
from coterie.scripts.user_loop.state.script_variables import is_own_module
from coterie.training.serialization import bytes_of

SEPARATOR = "\x1f"  # within a path
TRAINED = "<trained>"  # the root of the models and optimizers
MAX_NODES = 500_000
NUM_SAMPLED = 1024  # values that stand for a tensor that is too large to read

SCALARS = frozenset({type(None), bool, int, float, str})
SEQUENCES = (list, tuple, deque, set, frozenset)
_HOOKS = frozenset(name for name in vars(nn.Module()) if "hook" in name)
_OPEN_TYPES = (SimpleNamespace, Namespace, Sampler, Dataset)
_STATELESS_TYPES = (io.IOBase, ModuleType, logging.Logger, contextlib.nullcontext)
_STATELESS_PACKAGES = (
    *("coterie.", "tqdm.", "rich.", "torch.utils.tensorboard.", "tensorboardX.", "wandb."),
    *("mlflow.", "comet_ml.", "clearml.", "neptune.", "aim.", "swanlab.", "trackio."),
)
_PRINTABLE_TYPES = (enum.Enum, range, complex, itertools.count, torch.dtype)
_CHOSEN_ATTRIBUTES = {
    DistributedDataParallel: ("module", "require_forward_param_sync", "training"),
    DataLoader: ("batch_sampler", "dataset", "generator", "sampler"),
}


@dataclass(frozen=True)
class SizeLimits:
    """The sizes above which a value is taken to be data, and is only checked for changes."""

    num_objects: float = 5_000
    num_scalars: float = 1_000_000
    tensor_bytes: float = 64 << 20


_IN_MODELS = SizeLimits(MAX_NODES, tensor_bytes=float("inf"))
_IN_DATASETS = SizeLimits(200, 10_000, 1 << 20)


@dataclass
class State:
    """Nodes by path, and their tensors by digest."""

    nodes: dict[str, str] = field(default_factory=dict)
    tensors: dict[str, Tensor] = field(default_factory=dict)
    identities: dict[str, weakref.ref[Any]] = field(default_factory=dict)  # of tensors, by path


class Capture:
    """The present state of some roots. It shares memory with the script.

    >>> variables = {"step": 0, "num_epochs": 9}
    >>> start = Capture({"main": variables}).as_start()
    >>> variables["step"] += 1
    >>> list(Capture({"main": variables}, start).changes().nodes.values())
    ['["scalar", "builtins.int", 1]']
    """

    def __init__(
        self, roots: Mapping[str, Any], start: State | None = None, is_ignored: Any = None
    ) -> None:
        self._is_ignored: Callable[[object], bool] = is_ignored or (lambda value: False)
        self.state = State()
        self.start = start
        self.values: dict[str, Any] = {}  # by path
        self._paths: dict[object, str] = {}  # by identity
        self._digests: dict[str, str] = {}  # by path
        for name, root in roots.items():
            sizes = (tensor.nbytes for tensor in self.state.tensors.values())
            limits = SizeLimits(tensor_bytes=max([SizeLimits.tensor_bytes, *sizes]))
            self._add(name, root, _IN_MODELS if name == TRAINED else limits)

    def as_start(self, copies_tensors: bool = False) -> State:
        """Return the state to compare later ones with. It keeps none of the script's objects."""
        wanted = [d for path, d in self._digests.items() if not path.startswith(TRAINED)]
        tensors = {d: self.state.tensors[d].to("cpu", copy=True) for d in wanted if copies_tensors}
        return State(self.state.nodes, tensors, self.state.identities)

    def changes(self, earlier: Container[str] = ()) -> State:
        """Return what differs from the start, and all tensors of the models and optimizers.

        The `earlier` paths have changed before, and are included whatever their value.
        """
        before = self.start.nodes if self.start else {}
        nodes = {
            path: node
            for path, node in self.state.nodes.items()
            if node != before.get(path)
            or path in earlier
            or (path in self._digests and path.startswith(TRAINED))
        }
        digests = [self._digests[path] for path in nodes if path in self._digests]
        return State(nodes, {each: self.state.tensors[each] for each in digests})

    def _add(self, path: str, value: Any, limits: SizeLimits) -> None:
        if len(self.values) > MAX_NODES:
            raise CheckpointError(f"its variables hold more than {MAX_NODES:,} objects")
        self.values[path] = value
        try:
            kind, content = self._describe(path, value, limits)
        except CheckpointError:
            raise
        except Exception:  # An unusual object must not prevent saving all others.
            log_fallback(f"{path} cannot be saved.")
            kind = "opaque"
            content = None
        self.state.nodes[path] = json.dumps([kind, type_name(value), content])

    def _describe(self, path: str, value: Any, limits: SizeLimits) -> tuple[str, Any]:
        cls = type(value)
        if cls in SCALARS:
            is_long = cls is str and len(value) > limits.num_scalars
            return ("opaque", len(value)) if is_long else ("scalar", value)
        if issubclass(cls, np.generic) and type(value.item()) in SCALARS:
            return "number", [value.dtype.str, value.item()]
        if issubclass(cls, PurePath):
            return "path", str(value)
        if cls is Unrestored:
            return "opaque", None
        if issubclass(cls, _PRINTABLE_TYPES):
            return "opaque", repr(value)
        is_stateless = issubclass(cls, _STATELESS_TYPES) or is_foreign_wrapper(value)
        if self._is_ignored(value) or (is_stateless and not issubclass(cls, GENERATOR_TYPES)):
            return "ignored", None
        if cls is not tuple and self._paths.setdefault(identity(value), path) != path:
            return "alias", self._paths[identity(value)]
        if issubclass(cls, GENERATOR_TYPES):
            return "generator", read_generator(value)
        if issubclass(cls, Tensor | np.ndarray):
            return self._describe_tensor(path, value, limits)
        if issubclass(cls, (dict, *SEQUENCES)):
            return self._describe_container(path, value, limits)
        if cls in FROZEN_DICTS:
            return self._describe_container(path, dict(value), limits)
        if (attributes := attributes_of(value)) is None:
            del self._paths[identity(value)]
            return "opaque", _fingerprint(value)
        limits = _IN_DATASETS if issubclass(cls, Dataset) else limits
        for name in sorted(attributes):
            self._add(child(path, name), attributes[name], limits)
        return "object", sorted(attributes)

    def _describe_container(self, path: str, value: Any, limits: SizeLimits) -> tuple[str, Any]:
        is_dict = isinstance(value, dict)
        if not is_dict and len(value) <= limits.num_scalars and {*map(type, value)} <= SCALARS:
            is_set = isinstance(value, set | frozenset)
            return "scalars", sorted(value, key=repr) if is_set else list(value)
        if len(value) > limits.num_objects or isinstance(value, set | frozenset):
            return "opaque", [len(value), _sampled_items(value)]
        keys = [self._key(key) for key in dict.keys(value)] if is_dict else range(len(value))
        for key, item in zip(keys, list(dict.values(value) if is_dict else value), strict=True):
            self._add(child(path, key), item, limits)
        return ("dict", keys) if is_dict else ("sequence", len(value))

    def _key(self, key: Any) -> Any:
        if type(key) is tuple:
            return [*map(self._key, key)]
        if isinstance(key, np.integer):
            return int(key)
        return key if type(key) in SCALARS else {"alias": self._paths[identity(key)]}

    def _digest(self, tensor: Tensor) -> str:
        return digest_of(tensor)

    def _describe_tensor(self, path: str, value: Any, limits: SizeLimits) -> tuple[str, Any]:
        is_array = isinstance(value, np.ndarray)
        if not is_array and not is_dense(value):
            return "opaque", digest_of(value.coalesce().values()) if value.is_sparse else None
        if value.nbytes > limits.tensor_bytes:
            is_activation = not is_array and not value.is_leaf
            return ("ignored", None) if is_activation else ("opaque", sampled_digest(value))
        tensor = torch.from_numpy(np.array(value)) if is_array else value.detach()
        digest = self._digests[path] = self._digest(tensor)
        self.state.tensors[digest], self.state.identities[path] = tensor, weakref.ref(value)
        first = (self.start or self.state).identities.get(path)
        is_trained = not is_array and value.is_leaf and value.requires_grad
        if is_trained or isinstance(value, nn.Parameter):
            self._add(child(path, "grad"), value.grad, limits)
        return "tensor", {
            "digest": digest,
            "is_on_cpu": tensor.is_cpu,
            "requires_grad": is_trained,
            "is_original": first is not None and first() is value,
        }


def child(path: str, key: object) -> str:
    """Return the path of an attribute or an item."""
    return f"{path}{SEPARATOR}{key if isinstance(key, str) else [key]}"


def type_name(value: object) -> str:
    """Name a value's type, including what else is needed to create an empty one."""
    cls = type(value)
    name = f"{cls.__module__}.{cls.__qualname__}"
    if cls is deque or hasattr(cls, "default_factory"):
        detail = getattr(value, "maxlen" if cls is deque else "default_factory", None)
        return f"{name}({detail if cls is deque else getattr(detail, '__qualname__', '')})"
    return name


def identity(value: Any) -> object:
    """Return a key that is equal for one object, and for tensors that view the same values."""
    if issubclass(type(value), Tensor) and is_dense(value) and value.numel():
        return value.device, value.data_ptr(), value.shape, value.stride(), value.dtype
    return id(value)


def is_dense(tensor: Tensor) -> bool:
    """Return whether a tensor is an ordinary array of values."""
    is_special = type(tensor) not in (Tensor, nn.Parameter) or tensor.layout != torch.strided
    return not (is_special or tensor.is_meta or tensor.is_nested or tensor.is_quantized)


def is_foreign_wrapper(value: object) -> bool:
    """Return whether a value is a progress bar, a tracker, or one of Coterie's own objects."""
    return str(type(value).__module__).startswith(_STATELESS_PACKAGES)


def digest_of(tensor: Tensor) -> str:
    """Return a name that only equal tensors share."""
    digest = hashlib.sha256(f"{tensor.dtype}{tuple(tensor.shape)}".encode())
    digest.update(bytes_of(tensor.resolve_conj().resolve_neg()))
    return digest.hexdigest()[:32]


def sampled_digest(values: Any) -> str:
    """Return the digest of evenly spaced values of a tensor or an array."""
    if isinstance(values, np.ndarray):
        return digest_of(torch.tensor(values.flat[:: values.size // NUM_SAMPLED + 1]))
    return digest_of(values.detach().reshape(-1)[:: values.numel() // NUM_SAMPLED + 1])


def attributes_of(value: Any) -> dict[str, Any] | None:
    """Return the attributes that hold an object's state, or None if they are not known."""
    cls = type(value)
    for base, names in _CHOSEN_ATTRIBUTES.items():
        if issubclass(cls, base):
            return {name: getattr(value, name) for name in names}
    if cls is CellType:
        return {"cell_contents": value.cell_contents}
    if cls is FunctionType or issubclass(cls, type):
        if not is_own_module(value.__module__):
            return None
        if cls is FunctionType:
            return {"__closure__": value.__closure__, **vars(value)}
        return {k: v for k, v in vars(value).items() if k[:2] != "__" and not callable(v)}
    is_own = is_own_module(cls.__module__)
    attributes = _own_attributes(value)
    if is_own:
        slots = (name for base in cls.__mro__ for name in vars(base).get("__slots__", ()))
        attributes |= {n: getattr(value, n) for n in slots if n[:2] != "__" and hasattr(value, n)}
    is_open = is_own or issubclass(cls, _OPEN_TYPES) or hasattr(cls, "load_state_dict")
    is_open |= issubclass(cls, UserDict) or callable(getattr(cls, "to", None))  # such as a batch
    is_plain = attributes and {*map(type, attributes.values())} <= {*SCALARS, Tensor}
    return {k: v for k, v in attributes.items() if k not in _HOOKS} if is_open or is_plain else None


def _own_attributes(value: object) -> dict[str, Any]:
    try:
        return dict(object.__getattribute__(value, "__dict__"))
    except AttributeError:
        return {}


def _sampled_items(container: Any) -> str:
    """Return a digest of evenly spaced items. A set has another order in every process."""
    items = dict.values(container) if isinstance(container, dict) else container
    sample = itertools.islice(items, 0, None, len(container) // NUM_SAMPLED + 1)
    visible = [
        sampled_digest(each) if type(each) is Tensor else each
        for each in (() if isinstance(container, set | frozenset) else sample)
        if type(each) in (Tensor, *SCALARS) or issubclass(type(each), np.number)
    ]
    return hashlib.sha256(repr(visible).encode()).hexdigest()[:16]


def _fingerprint(value: Any) -> Any:
    """Return something that is likely to change with an object that cannot be stored."""
    cls = type(value)
    attributes = _own_attributes(value)
    if cls is FunctionType or issubclass(cls, type):
        return value.__qualname__
    if cls is GeneratorType:
        attributes = dict(value.gi_frame.f_locals)
    elif cls.__module__ == "builtins":
        return operator.length_hint(value)
    visible = [
        len(each) if type(each) in SEQUENCES else each
        for each in attributes.values()
        if type(each) in (int, float, *SEQUENCES)
    ]
    return hashlib.sha256(repr(visible).encode()).hexdigest()[:16]

"""Serializes the state of models, optimizers and schedulers without pickle.

The bytes are one safetensors file. Tensors are named by their path, so any safetensors tool reads
a packed `model.state_dict()`; everything around them is JSON in the file's metadata. The format has
no checksum: compare a digest after bytes were sent or stored.
"""

from __future__ import annotations

import json
from collections import Counter, OrderedDict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load
from torch import Tensor, nn

from coterie.data.pretrained.weights_files import (
    STATE_DTYPES,
    TensorFiles,
    TensorInfo,
    file_header,
)
from coterie.data.pretrained.weights_files import (
    bytes_of as bytes_of,
)
from coterie.errors import CheckpointError
from coterie.runs.checkpoints.safetensors_header import MAX_HEADER_BYTES, METADATA_KEY, Header

TreePath = tuple[str, ...]  # the keys and indices that lead to a value

_STRUCTURE = "coterie.structure"


@dataclass(frozen=True)
class Concatenation:
    """Vectors of one dtype that are packed as a single vector, without joining them in memory.

    >>> unpack_state(pack_state(Concatenation([torch.ones(2), torch.zeros(1)])))
    tensor([1., 1., 0.])
    """

    vectors: Sequence[Tensor]

    @property
    def dtype(self) -> torch.dtype:
        """The dtype of the vectors."""
        return self.vectors[0].dtype

    @property
    def shape(self) -> tuple[int]:
        """The shape of the joined vector."""
        return (sum(map(len, self.vectors)),)


Stored = dict[str, Tensor | Concatenation]


def is_plain(value: object) -> bool:
    """Return whether a value is a dense tensor whose memory holds exactly its values."""
    if not isinstance(value, Tensor) or type(value) not in (Tensor, nn.Parameter):
        return False
    is_special = value.is_nested or value.is_quantized or value.is_meta or value.is_complex()
    return value.layout == torch.strided and not is_special


def as_vector(vector: Tensor | Concatenation) -> Tensor:
    """Return a vector as one tensor, joining it if necessary."""
    return vector if isinstance(vector, Tensor) else torch.cat([*vector.vectors]).cpu()


def pack_state(tree: object) -> bytes:
    """Serialize a tree of tensors and plain values as safetensors. Equal trees give equal bytes.

    The tree may hold dict (keys str or int), list, tuple, str, int, float, bool, None, Counter and
    dense tensors of any dtype, shape or device. An OrderedDict becomes a dict, a Parameter its
    values, shared storage copies. Anything else raises CheckpointError with its path and type.

    >>> packed = pack_state({"step": 3, "betas": (0.9, 0.99), "mean": torch.ones(2)})
    >>> unpack_state(packed)
    {'step': 3, 'betas': (0.9, 0.99), 'mean': tensor([1., 1.])}
    """
    return b"".join(state_parts(tree))


def state_parts(tree: object) -> list[memoryview]:
    """Return the parts that `pack_state` joins: a header, and then each tensor's memory.

    Nothing is copied, so that other threads are not blocked meanwhile.
    """
    tensors: Stored = {}
    try:
        structure = json.dumps(_describe(tree, (), tensors))
    except (RecursionError, ValueError) as error:
        raise CheckpointError(
            f"The state cannot be stored as JSON ({error}). Remove the value from the state, or "
            "store it as a tensor."
        ) from error
    head, *rest = tensor_parts(tensors, {_STRUCTURE: structure})
    if len(head) - 8 > MAX_HEADER_BYTES:  # safetensors would write it, but could not read it
        raise CheckpointError(
            f"The state has {len(head) - 8:,} bytes of plain values, but the limit is "
            f"{MAX_HEADER_BYTES:,}. Store long lists of numbers as tensors."
        )
    return [head, *rest]


def tensor_parts(
    tensors: Mapping[str, Tensor | Concatenation], metadata: Mapping[str, str]
) -> list[memoryview]:
    """Return the parts of a safetensors file of dense tensors, in the format's order.

    >>> data = b"".join(tensor_parts({"w": torch.ones(2)}, {}))
    >>> load(data)
    {'w': tensor([1., 1.])}
    """
    index = {name: TensorInfo(each.dtype, tuple(each.shape)) for name, each in tensors.items()}
    header, names = file_header(index, metadata)
    parts = [memoryview(header)]
    for tensor in (tensors[name] for name in names):
        parts += map(bytes_of, tensor.vectors if isinstance(tensor, Concatenation) else [tensor])
    return parts


def copy_to_cpu(tree: Any) -> Any:
    """Copy a tree, and move its tensors to the CPU.

    >>> weight = torch.ones(2)
    >>> state = copy_to_cpu({"step": 3, "mean": [weight]})
    >>> _ = weight.zero_()
    >>> state
    {'step': 3, 'mean': [tensor([1., 1.])]}
    """
    if isinstance(tree, Tensor):
        copy = tree.detach().cpu()
        return copy.clone() if copy.data_ptr() == tree.data_ptr() else copy
    if type(tree) in (dict, OrderedDict, Counter):
        return type(tree)({key: copy_to_cpu(value) for key, value in tree.items()})
    if type(tree) in (list, tuple):
        return type(tree)(map(copy_to_cpu, tree))
    return tree


def unpack_state(data: bytes) -> Any:
    """Deserialize the result of `pack_state`, with its tensors on the CPU.

    Raises CheckpointError for other or incomplete bytes.

    >>> unpack_state(pack_state([torch.tensor(2.5), {7: float("-inf")}, None]))
    [tensor(2.5000), {7: -inf}, None]
    """
    try:
        tensors = load(data)
        structure = Header.read(data).metadata.get(_STRUCTURE)
        if structure is not None:
            return _rebuild(json.loads(structure), tensors)
    except (SafetensorError, LookupError, ValueError, TypeError, RuntimeError) as error:
        raise CheckpointError(
            f"These {len(data):,} bytes are not a saved state ({error}). Copy the file again, or "
            "use another checkpoint."
        ) from error
    raise CheckpointError(
        "This safetensors file was written by another program and is not a saved state. Read it "
        "with safetensors.torch.load."
    )


def open_state(path: Path) -> Any:
    """Read a file that holds the result of `pack_state`, with a `TensorPlace` for each tensor."""
    file = TensorFiles.open([path])
    return _rebuild(json.loads(file.metadata[_STRUCTURE]), file.places)


def _describe(value: object, path: TreePath, tensors: Stored) -> Any:
    """Describe a value as JSON, and add its tensors to `tensors` under the names that it uses.

    Scalars, lists and None describe themselves. Anything else is an object whose key is its kind.
    """
    if value is None or isinstance(value, (bool, int, float, str)):
        return value
    if isinstance(value, Tensor | Concatenation):
        return _store_tensor(value, path, tensors)
    # Exact types only: a named tuple or a default dict would lose its type.
    if type(value) is list:
        return _describe_items(value, path, tensors)
    if type(value) is tuple:
        return {"tuple": _describe_items(value, path, tensors)}
    if isinstance(value, dict) and type(value) in (dict, OrderedDict):
        return {"dict": _describe_pairs(value, path, tensors)}
    if type(value) is Counter:  # torch's MultiStepLR keeps its milestones in one
        return {"counter": _describe_pairs(value, path, tensors)}
    raise _unsupported_error(type(value), path)


def _describe_items(
    items: list[object] | tuple[object, ...], path: TreePath, tensors: Stored
) -> list[Any]:
    return [_describe(item, (*path, str(i)), tensors) for i, item in enumerate(items)]


def _describe_pairs(pairs: Mapping[object, object], path: TreePath, tensors: Stored) -> list[Any]:
    for key in pairs:
        if type(key) not in (str, int):
            raise _unsupported_error(type(key), (*path, f"<key {key!r}>"))
    return [[key, _describe(value, (*path, str(key)), tensors)] for key, value in pairs.items()]


def _store_tensor(
    tensor: Tensor | Concatenation, path: TreePath, tensors: Stored
) -> dict[str, Any]:
    dense = _dense_on_cpu(tensor, path) if isinstance(tensor, Tensor) else tensor
    name = ".".join(path)
    while name in tensors or name == METADATA_KEY:  # {"a.b": x} beside {"a": {"b": y}}
        name += "~"
    if isinstance(dense, Concatenation) or dense.dtype in STATE_DTYPES:
        tensors[name] = dense
        return {"tensor": name}
    tensors[name] = dense.reshape(-1).view(torch.uint8)
    dtype = str(dense.dtype).removeprefix("torch.")
    return {"tensor": name, "dtype": dtype, "shape": list(dense.shape)}


def _dense_on_cpu(tensor: Tensor, path: TreePath) -> Tensor:
    """Return a tensor's contiguous values on the CPU, or raise CheckpointError if it is special."""
    if tensor.layout != torch.strided or tensor.is_nested or tensor.is_quantized:
        raise _unsupported_error(type(tensor), path, f" ({tensor.layout}, {tensor.dtype})")
    if tensor.is_meta:
        raise _unsupported_error(type(tensor), path, " without values")
    # Conjugates and negatives are lazy: their memory holds the original values.
    dense = tensor.detach().resolve_conj().resolve_neg().cpu().contiguous()
    if type(dense) is not Tensor:
        raise _unsupported_error(type(tensor), path)
    return dense


def _rebuild(node: Any, tensors: Mapping[str, Any]) -> Any:
    match node:
        case None | bool() | int() | float() | str():
            return node
        case list():
            return [_rebuild(item, tensors) for item in node]
        case {"tuple": list(items)}:
            return tuple(_rebuild(item, tensors) for item in items)
        case {"dict": list(pairs)}:
            return {key: _rebuild(value, tensors) for key, value in pairs}
        case {"counter": list(pairs)}:
            return Counter({key: _rebuild(value, tensors) for key, value in pairs})
        case {"tensor": str(name), "dtype": str(dtype), "shape": list(shape)}:
            return tensors[name].view(_dtype(dtype)).reshape(shape)
        case {"tensor": str(name)}:
            return tensors[name]
    raise ValueError(f"{node!r} describes nothing")


def _dtype(name: str) -> torch.dtype:
    found = getattr(torch, name, None)
    if not isinstance(found, torch.dtype):
        raise ValueError(f"this version of torch has no dtype {name}")
    return found


def _unsupported_error(found: type, path: TreePath, detail: str = "") -> CheckpointError:
    return CheckpointError(
        f"Cannot save {found.__module__}.{found.__qualname__}{detail} at "
        f"{'.'.join(path) or 'the top'}. A state may contain only dicts, lists, tuples, strings, "
        "numbers and dense tensors. Convert the value or remove it."
    )


def check_weights(own_state: Mapping[str, Tensor], weights: Mapping[str, Tensor]) -> None:
    """Raise CheckpointError with the first parameter or buffer that does not fit the model."""
    if difference := find_difference(own_state, weights):
        raise CheckpointError(
            f"{difference}, so this is a checkpoint of another model. Resume with the model that "
            "wrote it, or start a new run."
        )


def find_difference(own_state: Mapping[str, Tensor], weights: Mapping[str, Tensor]) -> str:
    """Describe the first parameter or buffer that the weights do not fit, or return "".

    >>> find_difference({"bias": torch.ones(2)}, {"bias": torch.ones(3)})
    'The shape of bias is (2,) in the model and (3,) in the weights'
    """
    own_shapes = {name: tuple(value.shape) for name, value in own_state.items()}
    saved_shapes = {name: tuple(value.shape) for name, value in weights.items()}
    for name in [*own_shapes, *saved_shapes]:
        if own_shapes.get(name) != saved_shapes.get(name):
            return (
                f"The shape of {name} is {own_shapes.get(name, 'missing')} in the model and "
                f"{saved_shapes.get(name, 'missing')} in the weights"
            )
    return ""

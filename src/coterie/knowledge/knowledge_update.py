"""Knowledge updates, and their serialisation, compression and validation.

Legend of shape suffixes: N values of all float arrays of an update, B packed bytes.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, Protocol

import torch
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor

from coterie.errors import CoterieError, KnowledgeUpdateError
from coterie.runs.checkpoints.safetensors_header import Header
from coterie.types import StepContext

MAX_NAME_LEN = 200
PACKED_KEY = "packed"  # the array that holds all packed float arrays

_METADATA_KEY = "lesson"
_ALLOWED_DTYPES = (torch.float32, torch.float64, torch.int64, torch.uint8, torch.bool)


@dataclass(frozen=True)
class Evidence:
    """What supports a knowledge update.

    Args:
        num_samples: The number of the teacher's training samples.
        utility: The teacher's mean held-out utility, where higher is better, or None if it has no
            held-out samples.

    >>> Evidence(40, 0.75).utility
    0.75
    """

    num_samples: float
    utility: float | None = None


@dataclass(frozen=True, eq=False)
class KnowledgeUpdate:
    """What a teacher knows about one task, as named arrays.

    Args:
        teacher: The name of the teacher.
        task: The name of its task.
        currency: The name of the transfer method, such as "parameters" or "labels".
        num_steps: The number of optimizer steps that the teacher has taken.
        arrays: The content of the update.
        evidence: The teacher's number of samples and held-out utility.
        basis: A digest of what teacher and student must have in common, such as the inputs that
            soft labels refer to.
        classes: The class names of the rows or columns that belong to classes.
        num_bytes: The received size, which is 0 for the sender.

    Raises:
        KnowledgeUpdateError: If a name or count is invalid, or an array is not finite or has an
            unsupported dtype.

    >>> arrays = {"trunk.weight": torch.ones(2)}
    >>> update = KnowledgeUpdate("ann", "greek", "parameters", 120, arrays, Evidence(40))
    >>> read = KnowledgeUpdate.from_bytes(update.to_bytes())
    >>> read.teacher, read.num_steps, read.arrays["trunk.weight"]
    ('ann', 120, tensor([1., 1.]))
    """

    teacher: str
    task: str
    currency: str
    num_steps: int
    arrays: Mapping[str, Tensor]
    evidence: Evidence
    basis: str = ""
    classes: tuple[str, ...] = ()
    num_bytes: int = field(default=0, compare=False)

    def __post_init__(self) -> None:
        arrays = {name: each.detach().cpu().contiguous() for name, each in self.arrays.items()}
        object.__setattr__(self, "arrays", MappingProxyType(arrays))
        for role in ("teacher", "task", "currency"):
            _check_name(role, getattr(self, role))
        for class_name in self.classes:
            _check_name("class", class_name)
        _check_counts(self)
        for name, array in arrays.items():
            _check_array(name, array)

    @property
    def norm(self) -> float:
        """The L2 norm of all float arrays together."""
        squares = [a.double().square().sum() for a in self.arrays.values() if a.is_floating_point()]
        return math.sqrt(float(sum(squares)))

    def to_bytes(self, packing: Packing | None = None) -> bytes:
        """Serialise the update as safetensors, with its float arrays compressed by `packing`."""
        return self.packed(packing)[0] if packing else self._serialize(self.arrays, {})

    def packed(self, packing: Packing, lost_N: Tensor | None = None) -> tuple[bytes, Tensor]:
        """Compress and serialise the update with error feedback (Seide et al. 2014).

        Args:
            packing: The codec for the float arrays.
            lost_N: The residual of the previous update, which is added before compression.

        Returns:
            The bytes, and the residual to pass with the next update.
        """
        floats = {name: array for name, array in self.arrays.items() if array.is_floating_point()}
        if not floats:
            return self._serialize(self.arrays, {}), torch.zeros(0)
        vector_N = torch.cat([array.reshape(-1).float() for array in floats.values()])
        if lost_N is not None and lost_N.numel() == vector_N.numel():
            vector_N = vector_N + lost_N
        packed_B = packing.pack(vector_N)
        other_arrays = {name: array for name, array in self.arrays.items() if name not in floats}
        shapes = {name: list(array.shape) for name, array in floats.items()}
        packing_metadata = {"packing": packing.name, "shapes": shapes}
        data = self._serialize({**other_arrays, PACKED_KEY: packed_B}, packing_metadata)
        return data, vector_N - packing.unpack(packed_B, vector_N.numel())

    @classmethod
    def from_bytes(
        cls, data: bytes, door: UpdateValidation | None = None, packings: tuple[Packing, ...] = ()
    ) -> KnowledgeUpdate:
        """Read and validate an update.

        Args:
            data: The output of `to_bytes`.
            door: The limits that the update must meet.
            packings: The codecs that it may use.

        Returns:
            The update.

        Raises:
            KnowledgeUpdateError: If the data is malformed or exceeds a limit.
        """
        door = door or UpdateValidation()
        door.check_size(len(data))
        try:
            arrays = load(data)
            metadata = json.loads(Header.read(data).metadata[_METADATA_KEY])
            if metadata.get("packing"):
                arrays = _unpack_arrays(arrays, metadata, packings, door)
            update = cls(
                metadata["teacher"],
                metadata["task"],
                metadata["currency"],
                metadata["num_steps"],
                arrays,
                Evidence(metadata["num_samples"], metadata["utility"]),
                metadata["basis"],
                tuple(metadata["classes"]),
                len(data),
            )
        except (SafetensorError, LookupError, ValueError, TypeError, AttributeError) as error:
            raise KnowledgeUpdateError(
                f"These {len(data):,} bytes are not a knowledge update ({error}). Write updates "
                "with KnowledgeUpdate.to_bytes."
            ) from error
        door.check(update)
        return update

    def _serialize(
        self, arrays: Mapping[str, Tensor], packing_metadata: Mapping[str, Any]
    ) -> bytes:
        metadata = {
            "teacher": self.teacher,
            "task": self.task,
            "currency": self.currency,
            "num_steps": self.num_steps,
            "num_samples": self.evidence.num_samples,
            "utility": self.evidence.utility,
            "basis": self.basis,
            "classes": self.classes,
            **packing_metadata,
        }
        return save(dict(arrays), metadata={_METADATA_KEY: json.dumps(metadata)})


@dataclass(frozen=True)
class UpdateValidation:
    """Limits on incoming updates.

    Args:
        max_bytes: The maximum size.
        max_norm: The maximum L2 norm of all float arrays together.
        max_arrays: The maximum number of arrays.

    >>> update = KnowledgeUpdate("ann", "greek", "labels", 0, {"p": torch.ones(4)}, Evidence(1))
    >>> UpdateValidation(max_norm=1.0).check(update)
    Traceback (most recent call last):
    coterie.errors.KnowledgeUpdateError: The update from ann has the norm 2, above the limit of 1.
    """

    max_bytes: int = 1 << 28
    max_norm: float = 1e6
    max_arrays: int = 10_000

    def check_size(self, num_bytes: int) -> None:
        """Raise KnowledgeUpdateError if an update is too large to be parsed."""
        if num_bytes > self.max_bytes:
            raise KnowledgeUpdateError(
                f"The update has {num_bytes:,} bytes, above the limit of {self.max_bytes:,}. Share "
                "fewer parameters or samples, or compress it with a codec."
            )

    def check(self, update: KnowledgeUpdate) -> None:
        """Raise KnowledgeUpdateError if an update has too many arrays or too large a norm."""
        if len(update.arrays) > self.max_arrays:
            raise KnowledgeUpdateError(
                f"The update from {update.teacher} has {len(update.arrays):,} arrays, above the "
                f"limit of {self.max_arrays:,}. Share fewer parameters."
            )
        if update.norm > self.max_norm:
            raise KnowledgeUpdateError(
                f"The update from {update.teacher} has the norm {update.norm:g}, above the limit "
                f"of {self.max_norm:g}."
            )


class VectorCodec(Protocol):
    """The interface of the codecs in `coterie.sync.codecs`."""

    def encode(self, delta_N: Tensor, ctx: StepContext) -> Tensor:
        """Encode a vector as bytes."""

    def decode(self, packed: Tensor, like_N: Tensor, ctx: StepContext) -> Tensor:
        """Decode a vector with the size of `like_N`."""


@dataclass(frozen=True)
class Packing:
    """A codec that compresses the float arrays of an update.

    Args:
        name: The name by which receivers find the same codec.
        pack: A function from a float32 vector to a uint8 tensor.
        unpack: A function from that tensor and the number of values to the float32 vector.

    >>> half = Packing("half", lambda v: v.half().view(torch.uint8),
    ...                lambda p, num: p.view(torch.float16).float())
    >>> update = KnowledgeUpdate("ann", "greek", "x", 0, {"p": torch.tensor([0.1])}, Evidence(1))
    >>> KnowledgeUpdate.from_bytes(update.to_bytes(half), packings=(half,)).arrays["p"]
    tensor([0.1000])
    """

    name: str
    pack: Callable[[Tensor], Tensor]
    unpack: Callable[[Tensor, int], Tensor]

    @classmethod
    def of(cls, codec: VectorCodec, ctx: StepContext | None = None) -> Packing:
        """Wrap a strategy's codec, and name it by its expression, such as `Int8()`."""
        ctx = ctx or StepContext()

        def unpack(packed: Tensor, num_values: int) -> Tensor:
            return codec.decode(packed, torch.empty(num_values), ctx)

        return cls(repr(codec), lambda vector_N: codec.encode(vector_N, ctx), unpack)


def _unpack_arrays(
    arrays: Mapping[str, Tensor],
    metadata: Mapping[str, Any],
    packings: tuple[Packing, ...],
    validation: UpdateValidation,
) -> dict[str, Tensor]:
    codecs = {packing.name: packing for packing in packings}
    if metadata["packing"] not in codecs:
        raise KnowledgeUpdateError(
            f"The update is compressed with {metadata['packing']!s:.40}, but this student accepts "
            f"{' or '.join(codecs) or 'no codec'}. Configure the same codec on both sides."
        )
    shapes = {str(name): tuple(map(int, shape)) for name, shape in metadata["shapes"].items()}
    sizes = [math.prod(shape) if min(shape, default=0) >= 0 else -1 for shape in shapes.values()]
    if (
        min(sizes, default=0) < 0
        or len(sizes) > validation.max_arrays
        or sum(sizes) > validation.max_bytes
    ):
        raise KnowledgeUpdateError("The compressed arrays exceed the size limits. Share less.")
    try:
        vector_N = codecs[metadata["packing"]].unpack(arrays[PACKED_KEY].reshape(-1), sum(sizes))
    except (CoterieError, RuntimeError) as error:
        raise KnowledgeUpdateError(f"The update cannot be decompressed: {error}") from error
    parts = zip(shapes.items(), vector_N.split_with_sizes(sizes), strict=True)
    unpacked = {name: part_N.reshape(shape) for (name, shape), part_N in parts}
    return {name: array for name, array in arrays.items() if name != PACKED_KEY} | unpacked


def _check_name(role: str, name: object) -> None:
    if not isinstance(name, str) or not name or len(name) > MAX_NAME_LEN or not name.isprintable():
        raise KnowledgeUpdateError(
            f"The {role} name {name!r:.60} is invalid. Use 1 to {MAX_NAME_LEN} printable "
            "characters."
        )


def _check_counts(knowledge_update: KnowledgeUpdate) -> None:
    evidence = knowledge_update.evidence
    if type(knowledge_update.num_steps) is not int or knowledge_update.num_steps < 0:
        raise KnowledgeUpdateError(
            f"The update from {knowledge_update.teacher} has the invalid step count "
            f"{knowledge_update.num_steps!r:.40}. It must be a whole number of at least 0."
        )
    for number in (evidence.num_samples, evidence.utility or 0.0):
        if isinstance(number, bool) or not math.isfinite(number) or evidence.num_samples < 0:
            raise KnowledgeUpdateError(
                f"The update from {knowledge_update.teacher} has invalid evidence: {evidence}. The "
                "values must be finite, with at least 0 samples."
            )
    if not isinstance(knowledge_update.basis, str) or len(knowledge_update.basis) > MAX_NAME_LEN:
        raise KnowledgeUpdateError(
            f"The basis of an update must be a digest, but is {knowledge_update.basis!r:.60}."
        )


def _check_array(name: str, array: Tensor) -> None:
    _check_name("array", name)
    if array.dtype not in _ALLOWED_DTYPES:
        dtype_names = ", ".join(str(dtype).removeprefix("torch.") for dtype in _ALLOWED_DTYPES)
        raise KnowledgeUpdateError(
            f"The array {name} has the unsupported dtype {array.dtype}. Convert it to one of "
            f"{dtype_names}."
        )
    if array.is_floating_point() and not bool(array.isfinite().all()):
        raise KnowledgeUpdateError(
            f"The array {name} contains NaN or infinity. Check the samples, or lower the learning "
            "rate."
        )

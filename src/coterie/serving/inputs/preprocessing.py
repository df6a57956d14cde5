"""Converts raw inputs to the tensors that a model reads, in the same way as in training."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import default_collate

from coterie.config.column_spec import ColumnSpec
from coterie.data.features.table_encoding import (
    RECORD_INPUT,
    as_record,
    encode,
    input_specs,
    request_table,
    request_values,
)
from coterie.data.features.text_tokenizer import TextTokenizer
from coterie.data.features.text_tokens import Tokenize
from coterie.data.samples.arrays import TensorSpec
from coterie.data.samples.images import decode_image
from coterie.errors import JobError, quoted
from coterie.machine.compute.host_copies import hand_over, stack_for
from coterie.runs.signature import Signature
from coterie.serving.inputs.read_ahead import Decode, decoded
from coterie.serving.models.model import Arrays
from coterie.tasks.datasets.data_signature import INPUT

Content = Literal["numbers", "text", "image"]
SampleTransform = Callable[[Any], Any]


@dataclass(frozen=True)
class Preprocessing:
    """The raw inputs of a model, and the function that converts them to tensors."""

    inputs: tuple[TensorSpec, ...]
    prepare: Callable[[Arrays], Any]
    other_inputs: tuple[tuple[TensorSpec, ...], ...] = ()  # other forms that `prepare` accepts
    max_tokens: int | None = None  # the length to which texts are truncated
    encoding: tuple[ColumnSpec, ...] = ()  # the columns of a table task
    # Counts each row's tokens, and gives any number above `max_tokens` for one that is truncated.
    lengths: Callable[[Arrays], list[int]] | None = None
    decode: Decode | None = None  # what `prepare` does first with each file; safe in any thread
    tokenizes_in_threads: bool = False  # whether workers may call `prepare` and `lengths`
    # Returns the result of `prepare` on a device, to which it copies a more compact form.
    prepare_on: Callable[[Arrays, torch.device], Any] | None = None
    tokenizer: TextTokenizer | None = None
    with_max_tokens: Callable[[int], Preprocessing] | None = None  # for a request's own limit
    refusal: str = ""  # why `prepare` accepts no input


def read_tensors(signature: Signature) -> Preprocessing:
    """Return preprocessing that passes tensors to the model unchanged.

    >>> from coterie.runs.signature import InputTensor
    >>> one = Signature(inputs=[InputTensor(name="input", datatype="FP32", shape=(2,))])
    >>> read_tensors(one).prepare({"input": np.ones((1, 2), np.float32)})
    tensor([[1., 1.]])
    """
    specs = tuple(TensorSpec(i.name, i.datatype, (-1, *i.shape)) for i in signature.inputs)

    def prepare(inputs: Arrays) -> Any:
        return arrange_inputs({spec.name: as_tensor(inputs[spec.name]) for spec in specs})

    return Preprocessing(specs, prepare)


def refuse_input(signature: Signature, reason: str) -> Preprocessing:
    """Return preprocessing for a model that can be exported, but cannot read raw input."""

    def prepare(inputs: Arrays) -> Any:
        raise JobError(reason)

    return Preprocessing(read_tensors(signature).inputs, prepare, refusal=reason)


def require_preprocessing(model: object) -> None:
    """Raise JobError if a model would refuse every input, so that a command stops at once."""
    if refusal := getattr(getattr(model, "preprocessing", None), "refusal", ""):
        raise JobError(refusal)


def arrange_inputs(tensors: Mapping[str, Tensor]) -> Any:
    """Arrange inputs as the model takes them: as one tensor, as a list, or by name.

    >>> arrange_inputs({"input": 1}), arrange_inputs({"input_0": 1, "input_1": 2})
    (1, [1, 2])
    """
    if [*tensors] == [INPUT]:
        return tensors[INPUT]
    is_list = [*tensors] == [f"{INPUT}_{number}" for number in range(len(tensors))]
    return [*tensors.values()] if is_list else dict(tensors)


def transform_samples(
    transform: SampleTransform, content: Content, shape: tuple[int, ...] = ()
) -> Preprocessing:
    """Return preprocessing that applies the training transform to each sample."""
    decoders: dict[Content, Callable[[Any], Any]] = {
        "image": decode_image,
        "text": as_text,
        "numbers": as_tensor,
    }
    spec = TensorSpec(INPUT, "BYTES", (-1,), "image" if content == "image" else "text")
    if content == "numbers":
        spec = TensorSpec(INPUT, "FP32", (-1, *shape))

    def prepare(inputs: Arrays) -> Any:
        # Decoded images are large, so each is transformed before the next one is taken.
        return _transform_all(transform, map(partial(decoded, decoders[content]), inputs[INPUT]))

    return Preprocessing((spec,), prepare, decode=decode_image if content == "image" else None)


def resize_images(
    resize: Callable[[Any], Tensor], finish: Callable[[Tensor], Tensor]
) -> Preprocessing:
    """Return preprocessing whose images stay bytes until `finish` gets a batch on the device."""

    def decode(raw: Any) -> Tensor:
        pixels: Tensor = decode_image(raw, reduce=resize)
        return pixels

    def prepare_on(inputs: Arrays, device: torch.device) -> Tensor:
        pixels = _transform_all(partial(decoded, decode), inputs[INPUT], partial(stack_for, device))
        return finish(hand_over(pixels, device))

    prepare = partial(prepare_on, device=torch.device("cpu"))
    spec = TensorSpec(INPUT, "BYTES", (-1,), "image")
    return Preprocessing((spec,), prepare, decode=decode, prepare_on=prepare_on)


def _transform_all(
    transform: SampleTransform,
    samples: Iterable[Any],
    collate: Callable[[list[Any]], Any] = default_collate,
) -> Any:
    try:
        return collate([transform(sample) for sample in samples])
    except JobError:
        raise
    except Exception as error:
        raise JobError(
            f"The transform failed on this input: {quoted(error)}. Correct the input, or name "
            "another transform in task.use of the run's job.yaml."
        ) from error


def transform_records(
    transform: SampleTransform, columns: Sequence[str], takes_numbers: bool
) -> Preprocessing:
    """Return preprocessing that passes each row of a table to a transform as a dictionary.

    With `takes_numbers`, a table without text reaches the transform as tensors instead.
    """
    numbers = transform_samples(transform, "numbers", (len(columns),))
    cells = (TensorSpec(RECORD_INPUT, "BYTES", (-1, len(columns)), "record"),)

    def prepare(inputs: Arrays) -> Any:
        if RECORD_INPUT not in inputs:
            return numbers.prepare(inputs)
        records = (as_record(map(as_text, row), columns) for row in inputs[RECORD_INPUT])
        return _transform_all(transform, records)

    if takes_numbers:
        return Preprocessing(numbers.inputs, prepare, (cells,))
    return Preprocessing(cells, prepare)


def encode_columns(
    columns: Sequence[ColumnSpec], tokenize: Tokenize | None = None
) -> Preprocessing:
    """Return the preprocessing of a table task, which has one input for each column."""

    def prepare(inputs: Arrays) -> Tensor:
        if len({len(values) for values in inputs.values()}) > 1:
            raise JobError("The columns differ in length. Give each one a value for every record.")
        values = request_values(request_table(inputs, columns, as_text), inputs, columns)
        return torch.from_numpy(encode(values, columns, tokenize))

    return Preprocessing(
        input_specs(columns),
        prepare,
        encoding=tuple(columns),
        tokenizes_in_threads=tokenize is not None,
    )


def as_tensor(array: NDArray[Any] | np.generic) -> Tensor:
    """Convert an array to a tensor, sharing its memory if it is writable.

    >>> as_tensor(np.frombuffer(b"ab", np.uint8))
    tensor([97, 98], dtype=torch.uint8)
    """
    array = np.asarray(array)
    return torch.from_numpy(array if array.flags.writeable else array.copy())


def as_text(raw: str | bytes) -> str:
    """Decode bytes as UTF-8, or raise `JobError`.

    >>> as_text("é".encode())
    'é'
    """
    if isinstance(raw, str):
        return raw
    try:
        return bytes(raw).decode()
    except UnicodeDecodeError as error:
        raise JobError(f"The text is not valid UTF-8 ({error}). Encode it as UTF-8.") from None

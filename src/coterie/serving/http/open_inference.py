"""Reads requests and writes responses of the Open Inference Protocol v2.

Triton's extensions for binary tensors and classification are supported.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Annotated, Any, NotRequired, TypedDict

import numpy as np
import orjson
from pydantic import Field, TypeAdapter, ValidationError, with_config

from coterie.config.validation import quoted_value
from coterie.data.samples.arrays import TensorSpec, as_objects
from coterie.serving.http.body import Body
from coterie.serving.http.response import Refusal
from coterie.serving.http.tensors import (
    STRICT,
    Array,
    array_from_binary,
    array_from_json,
    binary_from_array,
    datatype_of,
    explain,
    json_from_array,
    parse_json,
)
from coterie.serving.inputs.input_forms import Form, forms_named, input_forms, read_first
from coterie.serving.models.model import Arrays, ServedModel

MAX_CACHED_BYTES = 4096  # Clients that send binary tensors repeat the same short JSON part.
NUM_CACHED = 256
GENERATION_OPTIONS = frozenset(
    {
        *("max_tokens", "max_new_tokens", "max_completion_tokens", "max_length", "min_new_tokens"),
        *("temperature", "top_p", "top_k", "min_p", "do_sample", "num_beams", "seed", "n"),
        *("repetition_penalty", "presence_penalty", "frequency_penalty", "logit_bias"),
        *("stop", "stop_strings", "stream", "logprobs", "num_return_sequences"),
    }
)

Size = Annotated[int, Field(ge=1)]


@with_config(STRICT)
class InputParameters(TypedDict):
    """The supported parameters of an input."""

    binary_data_size: NotRequired[Annotated[int, Field(ge=0)]]


@with_config(STRICT)
class InferInput(TypedDict):
    """An input tensor. Its values are in `data`, or in binary form after the JSON."""

    name: str
    datatype: str
    shape: list[Size]
    data: NotRequired[Any]
    parameters: NotRequired[InputParameters]


@with_config(STRICT)
class OutputParameters(TypedDict):
    """The supported parameters of an output."""

    binary_data: NotRequired[bool]
    classification: NotRequired[Size]


@with_config(STRICT)
class InferOutput(TypedDict):
    """An output tensor that the client requests."""

    name: str
    parameters: NotRequired[OutputParameters]


@with_config(STRICT)
class RequestParameters(TypedDict):
    """The supported parameters of a request."""

    binary_data_output: NotRequired[bool]


@with_config(STRICT)
class InferRequest(TypedDict):
    """The body of an inference request."""

    id: NotRequired[str]
    inputs: list[InferInput]
    outputs: NotRequired[list[InferOutput]]
    parameters: NotRequired[RequestParameters]


_REQUEST = TypeAdapter(InferRequest)


@dataclass(frozen=True, slots=True)
class _Input:
    """An input whose values are in `array`, or from `start` to `stop` of the binary part."""

    spec: TensorSpec
    shape: tuple[int, ...]
    field: str
    array: Array | None = None
    start: int = 0
    stop: int = 0


@dataclass(frozen=True, slots=True)
class _Output:
    name: str
    is_binary: bool
    num_classes: int = 0


@dataclass(frozen=True, slots=True)
class InferPlan:
    """A request whose JSON part has been parsed and validated against the model."""

    id: str
    inputs: tuple[_Input, ...]
    outputs: tuple[_Output, ...]
    binary_bytes: int
    is_all_binary: bool  # If true, the response's JSON depends only on types and shapes.
    categories: frozenset[str] = frozenset()  # the inputs that are categorical columns

    def arrays(self, body: Body, start: int) -> dict[str, Array]:
        """Return the inputs, reading binary ones from `start` in the body."""
        if len(body) - start != self.binary_bytes:
            raise Refusal(
                400,
                f"The body has {len(body) - start} bytes after the JSON, but binary_data_size "
                f"adds up to {self.binary_bytes}.",
            )
        arrays = {}
        for each in self.inputs:
            if (array := each.array) is None:
                place = start + each.start, start + each.stop
                array = array_from_binary(body, place, each.spec.datatype, each.shape, each.field)
            if each.spec.name in self.categories and each.spec.datatype != "BYTES":
                array = _as_categories(array, each.field)
            arrays[each.spec.name] = array
        return arrays


def _as_categories(numbers: Array, field: str) -> Array:
    """Convert numeric category IDs to strings. NaN becomes "", which marks a missing value."""
    if numbers.dtype.kind == "f" and (abs(numbers) >= 2**53).any():
        raise Refusal(400, f"{field} has an ID that FP64 may have rounded. Send it as BYTES.")
    return as_objects("" if math.isnan(n) else str(n).removesuffix(".0") for n in numbers.tolist())


class OpenInference:
    """Reads a model's inference requests, and writes responses with `outputs` or all outputs."""

    def __init__(self, model: ServedModel, outputs: Sequence[TensorSpec] = ()) -> None:
        self._forms = input_forms(model)
        columns = getattr(getattr(model, "preprocessing", None), "encoding", ())
        self._categories = frozenset(each.name for each in columns if each.kind == "category")
        self._outputs = {spec.name: spec for spec in outputs or model.outputs}
        self._class_names = model.class_names
        self._head = {"model_name": model.name, "model_version": model.version}
        self._plan_repeated: Callable[[bytes], InferPlan] = lru_cache(NUM_CACHED)(self._plan)
        self._describe_repeated = lru_cache(NUM_CACHED)(self._describe)

    def read(self, body: Body, json_bytes: bytes | None) -> tuple[InferPlan, dict[str, Array]]:
        """Parse a request. `json_bytes` is its Inference-Header-Content-Length header."""
        if json_bytes is None:
            plan = self._plan(body)
            return plan, plan.arrays(b"", 0)
        if not json_bytes.isdigit() or (num := int(json_bytes)) > len(body):
            raise Refusal(
                400,
                "Inference-Header-Content-Length must be the length of the JSON part, and at "
                f"most the {len(body)} bytes of the body, not "
                f"{json_bytes.decode('latin-1')!r:.40}.",
            )
        plan = (self._plan_repeated if num <= MAX_CACHED_BYTES else self._plan)(bytes(body[:num]))
        return plan, plan.arrays(body, num)

    def write(
        self, plan: InferPlan, outputs: Arrays, warnings: Sequence[str] = ()
    ) -> tuple[bytes, int | None]:
        """Return the response body, and the length of its JSON if binary data follows."""
        if plan.is_all_binary and not warnings:
            return self._write_binary(plan, outputs)
        described = []
        binary = []
        for wanted in plan.outputs:
            array = outputs[wanted.name]
            if wanted.num_classes:
                axis = self._outputs[wanted.name].batch_axis
                rows = array[np.newaxis] if axis is None else np.moveaxis(array, axis, 0)
                array = highest_classes(rows, wanted.num_classes, self._class_names)
            tensor: dict[str, Any] = {
                "name": wanted.name,
                "datatype": datatype_of(array),
                "shape": array.shape,
            }
            if wanted.is_binary:
                data = binary_from_array(array)
                binary.append(data)
                tensor["parameters"] = {"binary_data_size": len(data)}
            else:
                tensor["data"] = json_from_array(array.reshape(-1))
            described.append(tensor)
        response: dict[str, Any] = {**self._head, "outputs": described}
        if warnings:  # The protocol does not allow a list as a parameter.
            response["parameters"] = {"warnings": " ".join(warnings)}
        if plan.id:
            response["id"] = plan.id
        text = orjson.dumps(response, option=orjson.OPT_SERIALIZE_NUMPY)
        return (b"".join((text, *binary)), len(text)) if binary else (text, None)

    def _write_binary(self, plan: InferPlan, outputs: Arrays) -> tuple[bytes, int]:
        """Write a response with only binary tensors, whose JSON can be cached."""
        forms = []
        parts = [b""]
        for wanted in plan.outputs:
            array = outputs[wanted.name]
            parts.append(data := binary_from_array(array))
            forms.append((wanted.name, array.dtype, array.shape, len(data)))
        parts[0] = text = self._describe_repeated(*forms)
        return b"".join(parts), len(text)

    def _describe(self, *forms: tuple[str, np.dtype[Any], tuple[int, ...], int]) -> bytes:
        described = [
            {
                "name": name,
                "datatype": datatype_of(np.empty(0, dtype)),
                "shape": shape,
                "parameters": {"binary_data_size": num_bytes},
            }
            for name, dtype, shape, num_bytes in forms
        ]
        return orjson.dumps({**self._head, "outputs": described})

    def _plan(self, text: Body) -> InferPlan:
        """Parse and validate the JSON part of a request."""
        data = parse_json(text)
        refuse_generation_options(data, self._outputs.values())
        try:
            request = _REQUEST.validate_python(data)
        except ValidationError as error:
            raise Refusal(400, explain(error)) from None
        forms = forms_named(self._forms, [given["name"] for given in request["inputs"]])
        return read_first(forms, lambda form: self._plan_in_form(request, form), Refusal)

    def _plan_in_form(self, request: InferRequest, form: Form) -> InferPlan:
        specs = {spec.name: spec for spec in form}
        inputs = []
        end = 0
        for index, given in enumerate(request["inputs"]):
            read = self._input(given, specs, f"inputs[{index}]", end)
            inputs.append(read)
            end = max(end, read.stop)
        names = [each.spec.name for each in inputs]
        if sorted(names) != sorted(specs):
            raise Refusal(
                400,
                f"The model needs the inputs {_listed(specs)}, but the request has "
                f"{_listed(names) or 'none'}.",
            )
        name = request.get("id", "")
        wanted = self._wanted(request)
        is_all_binary = not name and all(each.is_binary and not each.num_classes for each in wanted)
        return InferPlan(name, tuple(inputs), wanted, end, is_all_binary, self._categories)

    def _input(
        self, given: InferInput, specs: dict[str, TensorSpec], field: str, start: int
    ) -> _Input:
        """Validate one input against the model, or raise `Refusal`."""
        spec = specs.get(given["name"])
        if spec is None:
            raise Refusal(
                400,
                f"{field}.name must be {_listed(specs, ' or ')}, not "
                f"{quoted_value(given['name'])}.",
            )
        if spec.name in self._categories and given["datatype"] in ("FP64", "INT32", "INT64"):
            spec = replace(spec, datatype=given["datatype"])
        if given["datatype"] != spec.datatype:
            raise Refusal(
                400,
                f"{field}.datatype must be {spec.datatype} for {spec.name}, not "
                f"{quoted_value(given['datatype'])}.",
            )
        shape = check_shape(given["shape"], spec, f"{field}.shape")
        num_bytes = given.get("parameters", {}).get("binary_data_size")
        if num_bytes is None:
            return _Input(spec, shape, field, _json_data(given, spec, shape, field))
        expected_bytes = math.prod(shape) * spec.dtype.itemsize
        if spec.datatype != "BYTES" and num_bytes != expected_bytes:
            raise Refusal(
                400,
                f"{field}.parameters.binary_data_size must be {expected_bytes} for "
                f"{spec.datatype} {list(shape)}, not {num_bytes}.",
            )
        return _Input(spec, shape, field, None, start, start + num_bytes)

    def _wanted(self, request: InferRequest) -> tuple[_Output, ...]:
        """Return the requested outputs, or all outputs if the request names none."""
        is_binary = request.get("parameters", {}).get("binary_data_output", False)
        wanted = []
        for index, each in enumerate(request.get("outputs") or ()):
            if each["name"] not in self._outputs:
                raise Refusal(
                    400,
                    f"outputs[{index}].name must be {_listed(self._outputs, ' or ')}, not "
                    f"{quoted_value(each['name'])}.",
                )
            parameters = each.get("parameters", {})
            if "classification" in parameters and self._outputs[each["name"]].datatype == "BYTES":
                raise Refusal(
                    400,
                    f"outputs[{index}].parameters.classification: {each['name']} holds texts, "
                    "which cannot be ranked. Remove the parameter.",
                )
            wanted.append(
                _Output(
                    each["name"],
                    parameters.get("binary_data", is_binary),
                    parameters.get("classification", 0),
                )
            )
        return tuple(wanted) or tuple(_Output(name, is_binary) for name in self._outputs)


def refuse_generation_options(data: Any, outputs: Iterable[TensorSpec]) -> None:
    """Raise `Refusal` if a request to a text generator has options that it would ignore."""
    if not isinstance(data, dict) or all(spec.content != "text" for spec in outputs):
        return
    nested = [each for key in ("parameters", "params") if isinstance(each := data.get(key), dict)]
    if given := [name for each in (data, *nested) for name in each if name in GENERATION_OPTIONS]:
        raise Refusal(
            400,
            f"This route generates greedily, and does not support {given[0]}. Remove it, or send "
            "the request to /v1/completions or /v1/chat/completions.",
        )


def check_shape(shape: Sequence[int], spec: TensorSpec, field: str) -> tuple[int, ...]:
    """Return a shape if it is valid for an input, or raise `Refusal`.

    >>> check_shape([2, 784], TensorSpec("input", "FP32", (-1, 784)), "shape")
    (2, 784)
    """
    fits = len(shape) == len(spec.shape) and all(
        size == wanted or (wanted == -1 and size > 0)
        for size, wanted in zip(shape, spec.shape, strict=True)
    )
    if fits:
        return tuple(shape)
    hint = " Put a single sample into a batch of one." if len(shape) == len(spec.shape) - 1 else ""
    raise Refusal(
        400,
        f"{field} must have the dimensions {list(spec.shape)} for {spec.name}, not {list(shape)}. "
        f"A size of -1 means any size from 1.{hint}",
    )


def highest_classes(scores: Array, num: int, class_names: Sequence[str]) -> Array:
    """Format the top `num` values of each row as VALUE:INDEX or VALUE:INDEX:NAME.

    >>> highest_classes(np.array([[1, 5, 10, 4]]), 2, ["a", "b", "c", "d"])
    array([['10:2:c', '5:1:b']], dtype=object)
    """
    rows = scores.reshape(len(scores), -1)
    reversed_rows = -rows if rows.dtype.kind == "f" else ~rows  # a minus would wrap unsigned values
    indices = np.argsort(reversed_rows, axis=1, kind="stable")[:, :num]
    texts = np.empty(indices.shape, object)
    for (row, place), index in np.ndenumerate(indices.astype(object)):
        name = f":{class_names[index]}" if len(class_names) == rows.shape[1] else ""
        texts[row, place] = f"{rows[row, index]}:{index}{name}"
    return texts


def _json_data(given: InferInput, spec: TensorSpec, shape: tuple[int, ...], field: str) -> Array:
    """Read an input's values from the JSON, where they may be flat or nested."""
    if "data" not in given:
        raise Refusal(
            400, f"{field} has no values. Add data, or binary_data_size in its parameters."
        )
    array = array_from_json(given["data"], spec.datatype, f"{field}.data")
    if array.shape not in ((math.prod(shape),), shape):
        raise Refusal(
            400,
            f"{field}.data must have {math.prod(shape)} values, flat or in the shape "
            f"{list(shape)}, but it has the shape {list(array.shape)}.",
        )
    return array.reshape(shape)


def _listed(names: Mapping[str, Any] | Sequence[str], separator: str = " and ") -> str:
    return separator.join(map(quoted_value, names))

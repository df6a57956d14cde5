"""Reads `:predict` requests and writes responses of TensorFlow Serving's REST API.

A request has either `instances`, with an entry for each sample, or `inputs`, with a batch for each
tensor. The response has `predictions` or `outputs` in the same form.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import orjson

from coterie.config.validation import quoted_value
from coterie.data.samples.arrays import TensorSpec
from coterie.data.samples.sample_files import FileReader
from coterie.errors import JobError
from coterie.serving.http.open_inference import check_shape, refuse_generation_options
from coterie.serving.http.response import Refusal
from coterie.serving.http.table_responses import CLASS_OUTPUTS, table_columns
from coterie.serving.http.tensors import Array, array_from_json, json_from_array, parse_json
from coterie.serving.http.uploads import how_to_send
from coterie.serving.inputs.input_forms import (
    Form,
    forms_named,
    input_forms,
    read_first,
    reader_for,
)
from coterie.serving.models.model import Arrays, ServedModel
from coterie.serving.models.results_model import sample_warnings, task_name
from coterie.serving.outputs.class_predictions import (
    PREDICTION,
    PROBABILITY,
    as_rows,
    class_columns,
)
from coterie.serving.rows import rows_first

DEFAULT_SIGNATURE = "serving_default"
FULL_SIGNATURE = "all_outputs"
# With this header, which only the gRPC server can send, `infer` returns a signature's outputs.
SIGNATURE = b":signature"


@dataclass(frozen=True, slots=True)
class PredictRequest:
    """The inputs of a `:predict` request, and whether they came as rows."""

    inputs: dict[str, Array]
    is_by_row: bool
    signature: str = DEFAULT_SIGNATURE

    @property
    def num_rows(self) -> int:
        """The number of samples."""
        first = next(iter(self.inputs.values()))
        return len(first) if first.ndim else 1


def read_predict(body: bytes, model: ServedModel) -> PredictRequest:
    """Parse a request, or raise `Refusal` if it does not fit the model."""
    try:
        data = parse_json(body)
    except Refusal as refusal:  # The body is often a file, such as an image or a table.
        raise Refusal(400, f"{refusal} {how_to_send(model)}") from None
    if not isinstance(data, dict):
        raise Refusal(
            400, f"The body must be an object with instances or inputs, not {quoted_value(data)}."
        )
    refuse_generation_options(data, model.outputs)
    signature = check_signature(data.get("signature_name"))
    given = [name for name in ("instances", "inputs") if name in data]
    if len(given) != 1:
        found = " and ".join(given) or f"{', '.join(map(quoted_value, data)) or 'neither'}"
        raise Refusal(
            400,
            "The body must have exactly one of the fields instances and inputs, but it has "
            f"{found}.",
        )
    values = data[given[0]]
    is_by_row = given == ["instances"]
    read = _read_rows if is_by_row else _read_columns
    first = values[0] if is_by_row and isinstance(values, list) and values else values
    forms = forms_named(input_forms(model), first if isinstance(first, dict) else ())

    def read_form(form: Form) -> dict[str, Array]:
        reader = reader_for(model, form)
        return _read_records(values, reader) if _are_records(first, reader) else read(values, form)

    return PredictRequest(read_first(forms, read_form, Refusal), is_by_row, signature)


def check_signature(name: Any) -> str:
    """Return the signature that a request names, or raise `Refusal` for an unknown one."""
    if name and name not in (DEFAULT_SIGNATURE, FULL_SIGNATURE):
        raise Refusal(
            400,
            f"signature_name must be {DEFAULT_SIGNATURE} or {FULL_SIGNATURE}, not "
            f"{quoted_value(name)}.",
        )
    return name or DEFAULT_SIGNATURE


def _are_records(first: Any, reader: FileReader) -> bool:
    """Check whether a request holds a table's records, judging by its first instance."""
    if reader.encoding:
        return True
    if isinstance(first, dict):
        return bool(reader.columns) and first.keys().isdisjoint(
            ["b64", *(s.name for s in reader.specs)]
        )
    return reader.specs[0].content == "record"


def _read_records(values: Any, reader: FileReader) -> dict[str, Array]:
    try:
        return reader.read_request(values)
    except JobError as error:
        raise Refusal(400, re.sub("^The (file|table)", "The request", str(error))) from None


def signature_outputs(model: ServedModel, signature: str) -> Sequence[TensorSpec]:
    """Return the outputs that the response holds for a signature.

    A single output has no name in this API, and rows need a batch axis. The default signature
    therefore omits the nested outputs and numbers that would change the form of the response.
    """
    if signature == DEFAULT_SIGNATURE and table_columns(model) and model.class_names:
        return [*CLASS_OUTPUTS, *model.outputs]
    num_main = sum(spec.kind == "tensor" for spec in model.outputs)
    if signature == FULL_SIGNATURE or num_main in (0, len(model.outputs)):
        return model.outputs
    return [
        spec
        for spec in model.outputs
        if spec.kind == "tensor" or (num_main > 1 and spec.batch_axis is not None)
    ]


def write_predictions(
    outputs: Arrays,
    model: ServedModel,
    is_by_row: bool,
    num_rows: int | None = None,
    signature: str = DEFAULT_SIGNATURE,
) -> bytes:
    """Write the response in the form of the request. A single output has no name."""
    specs = signature_outputs(model, signature)
    arrays = {spec.name: outputs[spec.name] for spec in specs}
    more = {**_results(outputs, model), **sample_warnings(outputs)}
    if is_by_row and num_rows is not None:
        arrays = _by_row(arrays, specs, num_rows)
    text = _write(arrays, is_by_row, json_from_array, more)
    # orjson writes NaN and infinities as null.
    return _write(arrays, is_by_row, _json_with_tokens, more) if b"null" in text else text


def _results(outputs: Arrays, model: Any) -> dict[str, Any]:
    """Return the field `results`, which only the responses of Hugging Face models have."""
    if not hasattr(getattr(model, "module", None), "save_pretrained"):
        return {}
    columns = class_columns(outputs, model.class_names, getattr(model, "logits", frozenset()))
    names = model.hub_task.fields if task_name(model) else (PREDICTION, PROBABILITY)
    found = {name: columns[name] for name in names if name in columns}
    return {"results": [*as_rows(found)]} if found else {}


def _by_row(arrays: Arrays, specs: Sequence[TensorSpec], num_rows: int) -> dict[str, Array]:
    """Move each output's batch axis first, or raise `Refusal` if one has none."""
    if len(specs) == 1 and specs[0].batch_axis in (0, None):
        return dict(arrays)
    by_row = {}
    for spec in specs:
        if (rows := rows_first(arrays[spec.name], spec.batch_axis, num_rows)) is None:
            raise Refusal(
                400,
                f"The output {spec.name!r} does not have a row for each instance. Send the batch "
                'as "inputs" instead of "instances", or send one instance at a time.',
            )
        by_row[spec.name] = rows
    return by_row


def _write(
    arrays: Arrays, is_by_row: bool, as_json: Callable[[Array], Any], more: dict[str, Any]
) -> bytes:
    values: Any
    if len(arrays) == 1:
        (values,) = map(as_json, arrays.values())
    elif is_by_row:
        values = [
            {name: as_json(array[row, ...]) for name, array in arrays.items()}
            for row in range(len(next(iter(arrays.values()))))
        ]
    else:
        values = {name: as_json(array) for name, array in arrays.items()}
    response = {"predictions" if is_by_row else "outputs": values, **more}
    return orjson.dumps(response, option=orjson.OPT_SERIALIZE_NUMPY)


def _json_with_tokens(array: Array) -> Any:
    """Prepare an array for orjson, with TensorFlow Serving's tokens for NaN and infinity.

    >>> orjson.dumps(_json_with_tokens(np.array([[0.1, np.nan], [np.inf, -np.inf]], np.float32)))
    b'[[0.1,NaN],[Infinity,-Infinity]]'
    """
    if array.dtype.kind != "f":
        return json_from_array(array)
    first, *rest = orjson.dumps(json_from_array(array), option=orjson.OPT_SERIALIZE_NUMPY).split(
        b"null"
    )
    tokens = [json.dumps(value).encode() for value in array[~np.isfinite(array)].tolist()]
    return orjson.Fragment(first + b"".join(map(bytes.__add__, tokens, rest)))


def _read_rows(rows: Any, specs: Sequence[TensorSpec]) -> dict[str, Array]:
    """Read `instances`, where each entry is a value or an object with a value for each input."""
    if not isinstance(rows, list) or not rows:
        raise Refusal(400, f"instances must be a list of samples, not {quoted_value(rows)}.")
    names = [spec.name for spec in specs]
    are_named = [isinstance(row, Mapping) and "b64" not in row for row in rows]
    if not any(are_named) and len(specs) == 1:
        return {names[0]: _read_tensor(rows, specs[0], "instances")}
    for index, row in enumerate(rows):
        if not are_named[index] or sorted(row) != sorted(names):
            found = list(row) if are_named[index] else row
            raise Refusal(
                400,
                f"instances[{index}] must be an object with {', '.join(names)}, not "
                f"{quoted_value(found)}.",
            )
    return {
        spec.name: _read_tensor([row[spec.name] for row in rows], spec, f"instances[].{spec.name}")
        for spec in specs
    }


def _read_columns(columns: Any, specs: Sequence[TensorSpec]) -> dict[str, Array]:
    """Read `inputs`, which is a tensor or an object with a tensor for each input."""
    names = [spec.name for spec in specs]
    if not isinstance(columns, Mapping) and len(specs) == 1:
        return {names[0]: _read_tensor(columns, specs[0], "inputs")}
    if not isinstance(columns, Mapping) or sorted(columns) != sorted(names):
        found = list(columns) if isinstance(columns, Mapping) else columns
        raise Refusal(
            400, f"inputs must be an object with {', '.join(names)}, not {quoted_value(found)}."
        )
    return {
        spec.name: _read_tensor(columns[spec.name], spec, f"inputs.{spec.name}") for spec in specs
    }


def _read_tensor(values: Any, spec: TensorSpec, field: str) -> Array:
    array = array_from_json(values, spec.datatype, field)
    return array.reshape(check_shape(array.shape, spec, field))

"""TensorFlow Serving's REST API: reads `:predict` requests, and writes their answers.

A request has `instances`, one value a row, or `inputs`, one batch a tensor; the answer has
`predictions` or `outputs` in the same form.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import orjson

from coterie.config.validation import quoted_value
from coterie.serving.http.json_body import parse_json
from coterie.serving.http.open_inference import check_shape
from coterie.serving.http.refusal import Refusal
from coterie.serving.http.tensors import Array, array_from_json, json_from_array
from coterie.serving.input_forms import forms_named, input_forms, read_first
from coterie.serving.model import Arrays, ServedModel, TensorSpec

DEFAULT_SIGNATURE = "serving_default"


@dataclass(frozen=True, slots=True)
class PredictRequest:
    """The inputs of a `:predict` request, and whether they came as rows."""

    inputs: dict[str, Array]
    is_by_row: bool


def read_predict(body: bytes, model: ServedModel) -> PredictRequest:
    """The request in a body; raises Refusal if it does not fit the model."""
    data = parse_json(body)
    if not isinstance(data, dict):
        raise Refusal(
            400, f"expected an object with instances or inputs, found {quoted_value(data)}"
        )
    if (signature := data.get("signature_name") or DEFAULT_SIGNATURE) != DEFAULT_SIGNATURE:
        raise Refusal(
            400,
            f"signature_name: expected {DEFAULT_SIGNATURE}, found {quoted_value(signature)}",
        )
    given = [name for name in ("instances", "inputs") if name in data]
    if len(given) != 1:
        found = " and ".join(given) or f"{', '.join(map(quoted_value, data)) or 'neither'}"
        raise Refusal(400, f"expected one of the fields instances and inputs, found {found}")
    values, is_by_row = data[given[0]], given == ["instances"]
    read = _read_rows if is_by_row else _read_columns
    first = values[0] if is_by_row and isinstance(values, list) and values else values
    forms = forms_named(input_forms(model), first if isinstance(first, dict) else ())
    return PredictRequest(read_first(forms, lambda form: read(values, form), Refusal), is_by_row)


def write_predictions(outputs: Arrays, model: ServedModel, is_by_row: bool) -> bytes:
    """The answer, in the form of the request; a single output has no name."""
    columns = {spec.name: json_from_array(outputs[spec.name]) for spec in model.outputs}
    if len(columns) == 1:
        (values,) = columns.values()
    elif is_by_row:
        names = list(columns)
        values = [dict(zip(names, row, strict=True)) for row in zip(*columns.values(), strict=True)]
    else:
        values = columns
    answer = {"predictions" if is_by_row else "outputs": values}
    return orjson.dumps(answer, option=orjson.OPT_SERIALIZE_NUMPY)


def _read_rows(rows: Any, specs: Sequence[TensorSpec]) -> dict[str, Array]:
    """The inputs in `instances`: a value a row, or an object with one for each input."""
    if not isinstance(rows, list) or not rows:
        raise Refusal(400, f"instances: expected a list of samples, found {quoted_value(rows)}")
    names = [spec.name for spec in specs]
    are_named = [isinstance(row, Mapping) and "b64" not in row for row in rows]
    if not any(are_named) and len(specs) == 1:
        return {names[0]: _read_tensor(rows, specs[0], "instances")}
    for index, row in enumerate(rows):
        if not are_named[index] or sorted(row) != sorted(names):
            found = list(row) if are_named[index] else row
            raise Refusal(
                400,
                f"instances[{index}]: expected an object with {', '.join(names)}, "
                f"found {quoted_value(found)}",
            )
    return {
        spec.name: _read_tensor([row[spec.name] for row in rows], spec, f"instances[].{spec.name}")
        for spec in specs
    }


def _read_columns(columns: Any, specs: Sequence[TensorSpec]) -> dict[str, Array]:
    """The inputs in `inputs`: one tensor, or an object with one for each input."""
    names = [spec.name for spec in specs]
    if not isinstance(columns, Mapping) and len(specs) == 1:
        return {names[0]: _read_tensor(columns, specs[0], "inputs")}
    if not isinstance(columns, Mapping) or sorted(columns) != sorted(names):
        found = list(columns) if isinstance(columns, Mapping) else columns
        raise Refusal(
            400, f"inputs: expected an object with {', '.join(names)}, found {quoted_value(found)}"
        )
    return {
        spec.name: _read_tensor(columns[spec.name], spec, f"inputs.{spec.name}") for spec in specs
    }


def _read_tensor(values: Any, spec: TensorSpec, field: str) -> Array:
    array = array_from_json(values, spec.datatype, field)
    return array.reshape(check_shape(array.shape, spec, field))

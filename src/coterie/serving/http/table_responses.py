"""Adds class names, and warnings about unfamiliar values, to the responses of a table's model."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import orjson

from coterie.config.column_spec import ColumnSpec
from coterie.data.features.table_encoding import request_table, unfamiliar_values
from coterie.data.samples.arrays import TensorSpec, as_objects
from coterie.serving.models.model import Arrays, ServedModel
from coterie.serving.outputs.class_predictions import (
    PREDICTION,
    PROBABILITY,
    as_rows,
    describe_outputs,
)

CLASS_OUTPUTS = TensorSpec(PREDICTION, "BYTES", (-1,)), TensorSpec(PROBABILITY, "FP64", (-1,))


def table_columns(model: ServedModel) -> Sequence[ColumnSpec]:
    """Return the input columns of a table task, or nothing for any other model."""
    return getattr(getattr(model, "preprocessing", None), "encoding", ())


def input_warnings(inputs: Arrays, model: ServedModel) -> list[str]:
    """Describe the values of a request that the model was not trained on."""
    if not (columns := table_columns(model)):
        return []
    if own := getattr(model, "warnings", None):
        return [*own(inputs)]
    return unfamiliar_values(request_table(inputs, columns, _as_text), inputs, columns)


def with_classes(outputs: Arrays, model: ServedModel) -> Arrays:
    """Add the arrays of `CLASS_OUTPUTS` for a table's classifier. NaN gives an empty class."""
    if not (table_columns(model) and model.class_names):
        return outputs
    rows = [*describe_outputs(outputs, model.class_names, frozenset(outputs))]
    names = as_objects("" if row[PREDICTION] is None else row[PREDICTION] for row in rows)
    probabilities = np.array([row[PROBABILITY] for row in rows], np.float64)
    return {PREDICTION: names, PROBABILITY: probabilities, **outputs}


def write_table_predictions(
    inputs: Arrays, outputs: Arrays, model: ServedModel, is_by_row: bool
) -> bytes:
    """Write a `:predict` response, with the fields that `coterie predict` gives a class."""
    values: Any
    if model.class_names:
        values = [*describe_outputs(outputs, model.class_names, frozenset(outputs))]
        if not is_by_row:
            values = {name: [row[name] for row in values] for name in values[0]}
    elif len(outputs) > 1:  # the columns of a forecast or of recommendations
        values = [*as_rows(outputs)] if is_by_row else {n: a.tolist() for n, a in outputs.items()}
    else:
        (values,) = (output.tolist() for output in outputs.values())
    response = {"predictions" if is_by_row else "outputs": values}
    if warnings := input_warnings(inputs, model):
        response["warnings"] = warnings
    return orjson.dumps(response)


def _as_text(cell: str | bytes) -> str:
    return cell if isinstance(cell, str) else bytes(cell).decode(errors="replace")

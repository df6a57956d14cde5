"""Wraps a forecast's network as a model that takes past rows and returns the future ones."""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from coterie.config.table_spec import TableSpec
from coterie.data.features.table_encoding import request_table, request_values, unfamiliar_values
from coterie.data.samples.arrays import TensorSpec, as_objects
from coterie.data.series.history import History
from coterie.errors import JobError
from coterie.serving.inputs.preprocessing import as_text, encode_columns
from coterie.serving.models.model import Arrays, Batching
from coterie.serving.models.torch_model import TorchModel, as_array, call_module

BATCH_SIZE = 4096


@dataclass(frozen=True, kw_only=True)
class ForecastModel(TorchModel):
    """A model whose outputs are the series, the date and the label of each future step."""

    spec: TableSpec
    network: TorchModel  # It describes the module's own output, which an export has.

    @classmethod
    def of(cls, model: TorchModel, spec: TableSpec) -> ForecastModel:
        assert spec.forecast is not None
        preprocessing = replace(
            encode_columns(spec.history_columns),
            prepare=lambda inputs: torch.from_numpy(_history(inputs, spec).future()[0]),
        )
        model = replace(model, preprocessing=preprocessing, columns=(*model.columns, spec.label))
        types = dict.fromkeys([*spec.forecast.series, spec.forecast.time], "BYTES")
        types[spec.label] = model.outputs[0].datatype
        given = {each.name: getattr(model, each.name) for each in fields(model) if each.init}
        given["outputs"] = tuple(TensorSpec(n, t, (-1,), batch_axis=None) for n, t in types.items())
        given["batching"] = Batching("a forecast reads all rows of a series", is_coupled=True)
        return cls(**given, spec=spec, network=model)

    def predict(self, inputs: Arrays) -> dict[str, NDArray[Any]]:
        return self.forecast(_history(inputs, self.spec))

    def warnings(self, inputs: Arrays) -> list[str]:
        """Describe what makes the forecast for a request less reliable."""
        (history := _history(inputs, self.spec)).future()
        table = request_table(inputs, self.spec.inputs, as_text)
        return [*history.notes, *unfamiliar_values(table, inputs, self.spec.inputs)]

    def forecast(self, history: History) -> dict[str, NDArray[Any]]:
        """Return the columns of the rows that follow each series."""
        inputs, keys = history.future()
        return {n: as_objects(keys[n]) for n in keys} | {self.spec.label: self.compute(inputs)}

    @torch.inference_mode()
    def compute(self, encoded: NDArray[Any]) -> NDArray[Any]:
        """Return the value for each encoded sample."""
        batches = torch.split(torch.from_numpy(encoded), BATCH_SIZE)
        values = as_array(torch.cat([call_module(self.module, b, self._device) for b in batches]))
        if not np.isfinite(values).all():
            raise JobError("The forecast is not finite. Check the data for extreme values.")
        return values[:, 0]


def _history(inputs: Arrays, spec: TableSpec) -> History:
    if len({len(values) for values in inputs.values()}) > 1:
        raise JobError("The columns differ in length. Give each one a value for every record.")
    table = request_table(inputs, spec.history_columns, as_text)
    return History(table, request_values(table, inputs, spec.history_columns), spec)

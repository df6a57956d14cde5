"""Computes the chunks of a batch job with a loaded model, in this process or on an agent."""

from __future__ import annotations

import time
from collections.abc import Coroutine, Iterator, Sequence
from dataclasses import replace
from itertools import groupby
from typing import Any

import numpy as np

from coterie.data.samples.arrays import as_objects
from coterie.debug_log import log_fallback
from coterie.errors import JobError, quoted
from coterie.machine.compute.device_failure import has_device_failed
from coterie.machine.dependencies.torch_modules import device_of
from coterie.serving.batch import messages
from coterie.serving.batch.chunk_reader import ChunkReader, Measure
from coterie.serving.batch.messages import ModelInfo, Order, Part, count_rows, pack, take, unpack
from coterie.serving.batch.responder import Responder
from coterie.serving.inputs.input_forms import input_forms
from coterie.serving.inputs.preprocessing import Preprocessing, as_tensor, require_preprocessing
from coterie.serving.inputs.text_batches import GPU_TOKENS, batches_by_length, text_batches
from coterie.serving.models.huggingface import TextGenerator
from coterie.serving.models.language_model import LanguageModel
from coterie.serving.models.model import CUT_OFF, EMBEDDING, NOTICE, SPEECH, Arrays
from coterie.serving.models.results_model import with_results
from coterie.serving.rows import batching_warning, predict_rows
from coterie.tasks.host_inputs import takes_host_inputs
from coterie.tasks.table_features import text_columns_lengths

MAX_ROWS, MIN_ROWS, IMAGE_ROWS = 256, 16, 32
CPU_IMAGE_ROWS = 4  # The activations of more images would not fit into a CPU's caches.
CHUNK_PARAMETERS = 8e9  # times rows, which a CPU computes within some seconds
ALL_LOGITS = "All logits are written too. To leave them out, pass --outputs {}."
TOKEN_VECTORS = f"The vector of every token is written. For speed, pass --outputs {EMBEDDING}."


class Predictor:
    """A model with the options of a job. `num_replicas` share this machine's memory."""

    def __init__(self, model: Any, order: Order, num_replicas: int = 1) -> None:
        require_preprocessing(model)
        if order.is_pooled and getattr(model, "pooled", None):
            model = replace(model.pooled, name=model.name)
        self._model, task = with_results(model), getattr(model, "hub_task", None)
        self._plain = model
        self._device = device_of(model.module)
        self._kept = {*order.outputs}
        self._responder = Responder(model, order, num_replicas)
        self._reads_images = model.inputs[0].content == "image"
        num_parameters = sum(each.numel() for each in model.module.parameters())
        fitting = CHUNK_PARAMETERS // max(1, num_parameters * (self._device.type == "cpu"))
        has_tokens = getattr(model, "pooled", None) and not order.outputs
        is_language_model = isinstance(model, LanguageModel)
        chats = is_language_model and (model.applies_template or order.schema is not None)
        warning = TOKEN_VECTORS if has_tokens else batching_warning(model.batching)
        num_rows = IMAGE_ROWS if self._reads_images else int(min(MAX_ROWS, max(MIN_ROWS, fitting)))
        if task and task.reads_long_inputs:
            has_logits = task.name != SPEECH and not order.outputs
            warning = ALL_LOGITS.format(task.fields[0]) * has_logits
            num_rows = num_rows if model.inputs[0].content == "text" else 1
        self.info = ModelInfo(
            model.name,
            input_forms(model),
            tuple(spec.name for spec in model.outputs),
            getattr(model, "columns", ()),
            getattr(getattr(model, "preprocessing", None), "encoding", ()),
            model.class_names,
            getattr(model, "logits", frozenset()),
            is_language_model,
            model.default_max_tokens if chats else 0,
            task.fields if task else (),
            getattr(model, "vision", None),
            warning,
            not (model.batching.is_coupled or model.batching.is_unsteady),
            num_rows,
            self._responder.num_streams,
            model.version,
            "split" if self._device.type == "meta" else self._device.type,
            getattr(model, "purpose_warning", ""),
        )
        self.reader = ChunkReader(model, self._batches)

    def close(self) -> None:
        self.reader.close()
        self._responder.close()

    def compute(self, start: int, data: bytes) -> bytes | Coroutine[Any, Any, bytes]:
        """Return the packed duration and outputs of a chunk, or a coroutine that generates them."""
        inputs, began_s = unpack(data), time.perf_counter()

        def finish(rows: Sequence[Arrays | str]) -> bytes:
            return pack([time.perf_counter() - began_s, [*_as_parts(rows)]])

        async def respond() -> bytes:
            return finish(await self._responder.respond(start, inputs))

        if self._responder.accepts(inputs):
            return respond()
        rows: list[Arrays | str] = [""] * count_rows(inputs)
        for batch in self.reader.batches(start, data, inputs):
            results = self._predict(batch.inputs, batch.preprocessing)
            batch.discard()
            for row, result in zip(batch.rows, results, strict=True):
                rows[row] = result
        return finish(rows)

    def _batches(self, inputs: Arrays, measure: Measure | None) -> Sequence[Sequence[int]]:
        rows, batching = [*range(count_rows(inputs))], self._model.batching
        size, is_cpu = self.info.chunk_rows, self._device.type == "cpu"
        if batching.obstacle or messages.EXAMPLE in inputs:
            size = len(rows) if batching.is_coupled else 1
        elif self._reads_images and is_cpu:
            size = CPU_IMAGE_ROWS
        elif messages.ENCODED in inputs and not is_cpu and takes_host_inputs(self._model.module):
            # On a CPU, the model groups the texts of a batch itself.
            columns = text_columns_lengths(self.info.encoding, as_tensor(inputs[messages.ENCODED]))
            lengths = np.sum([own for _, own in columns], axis=0).tolist()
            return batches_by_length(lengths, *GPU_TOKENS)
        elif measure:
            try:
                return text_batches(self._model, measure(inputs))
            except Exception:  # The prediction finds the row that is at fault.
                log_fallback("The rows cannot be batched by their lengths.")
                size = MIN_ROWS
        return [rows[start : start + size] for start in rows[::size]]

    def _predict(
        self, inputs: Arrays, preprocessing: Preprocessing | None = None
    ) -> list[Arrays | str]:
        """Return each row's outputs or error. A batch that fails is halved.

        `preprocessing` replaces that of the model for the whole batch, but not for its halves.
        """
        size = count_rows(inputs)
        try:
            outputs = self._outputs(
                {name: each.copy() for name, each in inputs.items()}, preprocessing
            )
        except Exception as error:
            if self._device.type not in ("cpu", "meta") and has_device_failed(self._device):
                raise
            text = (
                str(error) if isinstance(error, JobError) else f"The model failed: {quoted(error)}."
            )
        else:
            kept = self._kept if self._kept and self._kept <= outputs.keys() else outputs.keys()
            outputs = {
                name: each.copy() for name, each in outputs.items() if name in {*kept, NOTICE}
            }
            return [take(outputs, slice(row, row + 1)) for row in range(size)]
        if size == 1 or self._model.batching.is_coupled:
            return [text if size == 1 else f"The batch of all rows failed. {text}"] * size
        halves = slice(size // 2), slice(size // 2, size)
        return [row for half in halves for row in self._predict(take(inputs, half))]

    def _outputs(self, inputs: Arrays, preprocessing: Preprocessing | None) -> Arrays:
        model = self._model
        if messages.EXAMPLE in inputs:
            from coterie.llm.training.loss import mean_loss

            module = model.module.float() if self._device.type == "cpu" else model.module
            return {"loss": np.array([mean_loss(module, [*inputs[messages.EXAMPLE]])])}
        if messages.ENCODED in inputs:
            tensor = as_tensor(inputs[messages.ENCODED])
            preprocessing = replace(model.preprocessing, prepare=lambda _: tensor)
        if preprocessing is not None:
            model = with_results(replace(self._plain, preprocessing=preprocessing))
        outputs = predict_rows(model, inputs)
        if isinstance(self._plain, TextGenerator) and NOTICE in outputs:
            reasons = ("length" if CUT_OFF in each else "stop" for each in outputs[NOTICE])
            return {**outputs, messages.FINISH_REASON: as_objects(reasons)}
        return outputs


def _as_parts(rows: Sequence[Arrays | str]) -> Iterator[Part]:
    """Join consecutive rows whose outputs have the same shapes."""

    def shapes(row: Any) -> Any:
        return None if isinstance(row, str) else [each.shape for each in row.values()]

    for key, grouped in groupby(rows, shapes):
        group: list[Any] = [*grouped]
        if key is None:
            yield from (Part(1, {}, text) for text in group)
        else:
            yield Part(len(group), {n: np.concatenate([row[n] for row in group]) for n in group[0]})

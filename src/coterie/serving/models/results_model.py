"""Adds the results of a model's task, and notices about what was cut, to its outputs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np

from coterie.serving.models.model import NOTICE, Arrays, is_language_model

NUM_SPECIAL_TOKENS = 32  # A text has at most one token for each byte, apart from these.


@dataclass(frozen=True)
class ResultsModel:
    """Wraps a model so that `predict` also returns task results and truncation warnings."""

    plain: Any

    def __getattr__(self, name: str) -> Any:
        return getattr(self.plain, name)

    def predict(self, inputs: Arrays) -> dict[str, Any]:
        task = getattr(self.plain, "hub_task", None)
        predict = getattr(self.plain, "predict_with_notices", self.plain.predict)
        applies = task is not None and task.accepts(inputs)
        outputs = dict(self.hub_task.predict(inputs, predict) if applies else predict(inputs))
        if _truncates(self.plain) and not (applies and self.hub_task.reads_long_inputs):
            outputs[NOTICE] = self._truncations(inputs) + outputs.get(NOTICE, "")
        return outputs

    def _truncations(self, inputs: Arrays) -> Any:
        limit, rows = self.preprocessing.max_tokens, np.column_stack([*inputs.values()])
        notices = np.full(len(rows), "", object)
        sizes = np.array([sum(len(t) * (1 if t.isascii() else 4) for t in row) for row in rows])
        if len(long := np.flatnonzero(sizes + NUM_SPECIAL_TOKENS > limit)):
            lengths = self.preprocessing.lengths(
                {name: each[long] for name, each in inputs.items()}
            )
            notices[long[np.array(lengths) > limit]] = (
                f"The model reads only {limit} tokens of the text. "
            )
        return notices


def with_results(model: Any) -> Any:
    """Wrap a model if it can have results or notices."""
    has_more = getattr(model, "hub_task", None) or hasattr(model, "predict_with_notices")
    is_wrapped = (has_more or _truncates(model)) and not is_language_model(model)
    return ResultsModel(model) if is_wrapped else model


def task_name(model: Any) -> str:
    return getattr(getattr(model, "hub_task", None), "name", "")


def sample_warnings(outputs: Arrays, noun: str = "Sample") -> dict[str, list[str]]:
    """Return the field `warnings` of a response, or nothing."""
    texts = [
        f"{noun} {n}: {text.strip()}" for n, text in enumerate(outputs.get(NOTICE, ())) if text
    ]
    return {"warnings": texts} if texts else {}


def _truncates(model: Any) -> bool:
    preprocessing: Any = getattr(model, "preprocessing", None)
    return bool(getattr(preprocessing, "lengths", None) and preprocessing.max_tokens)

"""Wraps a model of ratings as one that takes users and returns their top items.

Shape suffixes: R is the number of rows, I of items, U of users, W of codes, and K of outputs.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from coterie.config.column_spec import ColumnSpec
from coterie.config.table_spec import TableSpec
from coterie.config.use_spec import UseSpec
from coterie.data.features.column_cells import category_indices
from coterie.data.features.table_encoding import note_unknown_ids, request_table
from coterie.data.samples.arrays import TensorSpec, as_objects
from coterie.data.tables.csv_table import find_columns, list_columns, readings
from coterie.errors import JobError
from coterie.serving.inputs.preprocessing import as_text, encode_columns
from coterie.serving.models.model import Arrays, Batching
from coterie.serving.models.torch_model import TorchModel, as_array, call_module
from coterie.serving.ratings import Ratings

BATCH_SIZE = 4096
DEFAULT_TOP = 10
RANK = "rank"


@dataclass(frozen=True, kw_only=True)
class Recommender(TorchModel):
    """A model whose outputs are the user, the rank, the item and the score of each top item."""

    ratings: Ratings
    top: int
    class_values: tuple[float, ...]  # empty for a regression

    @classmethod
    def of(cls, model: TorchModel, spec: TableSpec, root: str, use: UseSpec) -> Recommender:
        """Read the run's table, or raise JobError if it does not have users and items."""
        item = _id_column(spec, use.recommend or "")
        user = _user_column(spec, item, use.columns)
        if RANK in (user.name, item.name, spec.label):
            raise JobError(f"Recommendations have their own column {RANK}. Rename the table's.")
        class_values = _class_values(model.class_names, len(spec.classes or ()))
        types = {user.name: "BYTES", RANK: "INT64", item.name: "BYTES", spec.label: "FP32"}
        given = {each.name: getattr(model, each.name) for each in fields(model) if each.init}
        given |= {
            "preprocessing": encode_columns([user]),
            "columns": (user.name,),
            "outputs": tuple(TensorSpec(n, t, (-1,), batch_axis=None) for n, t in types.items()),
            "class_names": (),
            "logits": frozenset(),
            "batching": Batching("each user gets several rows", is_coupled=True),
        }
        ratings = Ratings(spec, root, user, item)
        return cls(**given, ratings=ratings, top=use.top or DEFAULT_TOP, class_values=class_values)

    def predict(self, inputs: Arrays) -> dict[str, NDArray[Any]]:
        users = [*map(as_text, inputs[self.columns[0]])]
        ranks = list[int]()
        names = list[str]()
        items = list[str]()
        scores = list[float]()
        for user, place in zip(users, self._places(inputs), strict=True):
            unrated, codes_IW = self.ratings.candidates(place)
            scores_I = self._scores(codes_IW)
            best = np.argsort(-scores_I, kind="stable")[: self.top]
            names += [user] * len(best)
            ranks += range(1, len(best) + 1)
            items += [self.ratings.items[each] for each in unrated[best]]
            scores += scores_I[best].tolist()
        columns = [as_objects(names), np.array(ranks, np.int64)]
        columns += [as_objects(items), np.array(scores, np.float32)]
        return {spec.name: each for spec, each in zip(self.outputs, columns, strict=True)}

    def warnings(self, inputs: Arrays) -> list[str]:
        """Report the users who have no ratings."""
        name = self.columns[0]
        if not len(rows := np.flatnonzero(self._places(inputs) < 0)):
            return []
        example = f"{as_text(inputs[name][rows[0]])!r:.40}"
        return [note_unknown_ids(name, len(rows), len(inputs[name]), example)]

    def _places(self, inputs: Arrays) -> NDArray[np.int64]:
        table = request_table(inputs, self.preprocessing.encoding, as_text)
        return category_indices(table.cells(self.columns[0]), self.ratings.users)

    @torch.inference_mode()
    def _scores(self, codes_IW: NDArray[np.float32]) -> NDArray[Any]:
        """Return the predicted label, which for classes is their expected value."""
        if not len(codes_IW):
            return np.empty(0)
        batches = torch.split(torch.from_numpy(codes_IW), BATCH_SIZE)
        outputs_IK = torch.cat([call_module(self.module, b, self._device) for b in batches])
        if not self.class_values:
            return as_array(outputs_IK)[:, 0]
        return np.asarray(as_array(outputs_IK.softmax(1)) @ self.class_values)


def _id_column(spec: TableSpec, name: str) -> ColumnSpec:
    column = spec.inputs[find_columns(spec.column_names, [name])[0]]
    if column.type != "category":
        raise JobError(
            f"The model does not read {column.name} as IDs. Give that column `type: category` in "
            "the job, and train again."
        )
    return column


def _user_column(spec: TableSpec, item: ColumnSpec, named: Sequence[str] | None) -> ColumnSpec:
    others = [each for each in spec.inputs if each.type == "category" and each.name != item.name]
    names = named or [each.name for each in [c for c in others if c.factors] or others]
    if len(names) != 1 or (user := _id_column(spec, names[0])).name == item.name:
        found = list_columns([each.name for each in others]) or "none"
        raise JobError(
            f"Recommendations need one column of users, and the model's other columns of IDs are: "
            f"{found}. Name it with --use 'columns=[NAME]'."
        )
    return user


def _class_values(names: Sequence[str], num_classes: int) -> tuple[float, ...]:
    values = tuple(value for name in names if (value := readings(name)[0]) is not None)
    if not len(values) == len(names) == num_classes:
        raise JobError(
            f"Items cannot be ranked by the classes {list_columns(names)}. Give each class of the "
            """job a score, in their order, as in --use 'classes=["0", "1"]'."""
        )
    return values

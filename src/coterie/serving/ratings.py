"""Reads who has rated what, and builds the rows of the items that a user has not rated.

Shape suffixes: R is the number of rows, I of items, U of users, and W of codes.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.config.column_spec import ColumnSpec
from coterie.config.table_spec import TableSpec
from coterie.data.features.column_cells import MAX_WRONG_SHARE, category_indices, is_blank, spelling
from coterie.data.features.table_codes import column_of_codes, encode_compact
from coterie.data.features.table_encoding import labelled_rows, read_values
from coterie.data.features.text_tokens import pretrained_tokenizer
from coterie.data.files.sources import DataSource
from coterie.data.samples.sample_files import reading
from coterie.data.tables.column import Column, concatenate
from coterie.errors import JobError
from coterie.tasks.building.table_task import read_table


class Ratings:
    """The users and items of a run's table.

    A candidate has the columns that describe its item, such as a genre. All other columns, such as
    an age or a time, come from the user's latest row.
    """

    def __init__(self, spec: TableSpec, root: str, user: ColumnSpec, item: ColumnSpec) -> None:
        values, is_rated_R = _read(spec, root)
        self.users, users_R = _ids(values[user.name], user)
        self.items, items_R = _ids(values[item.name], item)
        dates = [np.nan_to_num(values[each.name]) for each in spec.inputs if each.kind == "date"]
        order_R = np.lexsort([np.arange(len(users_R)), *dates[:1]])
        user_rows_U = _last_rows(users_R, order_R)
        item_rows_I = _last_rows(items_R, order_R)
        tokenize = pretrained_tokenizer(spec.pretrained, root, spec.revision)

        def encoded(rows: NDArray[Any]) -> NDArray[np.float32]:
            taken = {name: each.take(rows) for name, each in values.items()}
            return encode_compact(taken, spec.inputs, tokenize)

        self._items_IW = encoded(item_rows_I)
        self._users_UW = encoded(user_rows_U)
        blank = {
            n: Column([""]) if isinstance(v, Column) else np.full(1, np.nan)
            for n, v in values.items()
        }
        self._nobody_W = encode_compact(blank, spec.inputs, tokenize)[0]
        rows = np.flatnonzero(items_R >= 0)
        of_item = [
            name
            for name, each in values.items()
            if name == item.name
            or (name != user.name and _are_equal(each, rows, item_rows_I[items_R[rows]]))
        ]
        self._is_of_item_W = np.isin(column_of_codes(spec.inputs), of_item)
        rated = np.flatnonzero(is_rated_R & (items_R >= 0))
        rated = rated[users_R[rated].argsort()]
        self._rated = items_R[rated]
        self._starts = users_R[rated].searchsorted(np.arange(len(self.users) + 1))

    def candidates(self, user: int) -> tuple[NDArray[Any], NDArray[np.float32]]:
        """Return the items that a user has not rated, and the model's inputs for them.

        Args:
            user: An index in `users`, or a negative number for an unknown user.
        """
        is_new_I = np.ones(len(self.items), bool)
        if user >= 0:
            is_new_I[self._rated[self._starts[user] : self._starts[user + 1]]] = False
        own_W = self._users_UW[user] if user >= 0 else self._nobody_W
        codes_IW = np.where(self._is_of_item_W, self._items_IW[is_new_I], own_W)
        return np.flatnonzero(is_new_I), codes_IW


def _read(spec: TableSpec, root: str) -> tuple[dict[str, Any], NDArray[np.bool_]]:
    """Return the inputs of the training and test files, and which rows have a label."""
    parts = []
    masks = []
    for names in filter(None, (spec.train, spec.test)):
        data = DataSource.of(names, root).read_as(spec.encoding, spec.skips_sums)
        try:
            with reading(data):
                table = read_table(data, spec)
                parts.append(read_values(table, spec.inputs)[0])
                masks.append(np.isin(np.arange(len(table.rows)), labelled_rows(table, spec)))
        except JobError as error:
            raise JobError(f"Recommendations need the run's table of ratings. {error}") from error
    if not parts:
        raise JobError("Recommendations need a table of ratings, but this run names no `train`.")
    values = {}
    for name, first in parts[0].items():
        columns = [part[name] for part in parts]
        values[name] = concatenate(columns) if isinstance(first, Column) else np.hstack(columns)
    return values, np.hstack(masks)


def _ids(cells: Column, column: ColumnSpec) -> tuple[tuple[str, ...], NDArray[np.int64]]:
    """Return the distinct IDs, and each row's index among them, which is negative without one."""
    names = [cell.strip() for cell in cells.distinct[0] if not is_blank(cell)]
    listed = column.categories or ()
    places = category_indices(names, listed).tolist()
    distinct: dict[int | str, str] = {}  # Spellings that the model reads alike are one ID.
    for name, place in zip(names, places, strict=True):
        distinct.setdefault(place if place >= 0 else spelling(name), name)
    ids = tuple(distinct.values())
    return ids, category_indices(cells, ids)


def _last_rows(ids_R: NDArray[Any], order_R: NDArray[Any]) -> NDArray[Any]:
    rows = order_R[ids_R[order_R] >= 0][::-1]
    return np.asarray(rows[np.unique(ids_R[rows], return_index=True)[1]])


def _are_equal(values: Any, rows: NDArray[Any], others: NDArray[Any]) -> bool:
    """Check whether two lists of rows nearly always agree. A title may have been corrected."""
    values_R = (
        values.distinct[1] if isinstance(values, Column) else np.nan_to_num(values, nan=np.inf)
    )
    is_repeat = rows != others
    num_different = (values_R[rows] != values_R[others]).sum()
    return bool(num_different <= MAX_WRONG_SHARE * is_repeat.sum())

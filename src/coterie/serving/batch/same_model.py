"""Checks by their outputs that finished rows come from the present model."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from coterie.errors import JobError
from coterie.serving.batch.job import Replicas
from coterie.serving.batch.messages import Part, pack, take, unpack
from coterie.serving.batch.spool import Spool
from coterie.serving.batch.store import START_AGAIN, Store
from coterie.serving.models.model import NOTICE, Arrays

MIN_ROWS = 64
TOLERANCE = 1e-4  # relative to the largest value of an output


def check_same_model(spool: Spool, store: Store, replicas: Replicas) -> int:
    """Compute the first finished rows again, and return their number.

    Raises:
        JobError: If an output differs from the stored one.
    """
    num_rows = 0
    for start, stored in store.parts():
        row = 0
        for part in _compute(replicas, start, spool.inputs(start, start + stored.num_rows)):
            expected = take(stored.outputs, slice(row, row + part.num_rows))
            names = expected.keys() - {NOTICE}
            if part.error or not all(agree(expected[n], part.outputs.get(n)) for n in names):
                raise JobError(
                    "The finished rows differ from this job in the model's files, which have "
                    f"another date and give other outputs. {START_AGAIN}"
                )
            row += part.num_rows
        num_rows += row
        if num_rows >= MIN_ROWS:
            break
    return num_rows


def _compute(replicas: Replicas, start: int, inputs: Arrays) -> list[Part]:
    while True:
        if replica := next((each for each in replicas.ready if not each.is_gone), None):
            call = replica.submit(start, pack(inputs))
            call.add_done_callback(replicas.inbox.put)
            while not (call.done() or replica.is_gone):
                replicas.wait()
            if not replica.is_gone:
                return [Part(*each) for each in unpack(call.result())[1]]
            call.cancel()
        replicas.wait()


def agree(stored: Any, found: Any) -> bool:
    """Check that two outputs are equal apart from rounding.

    >>> agree([{"score": 0.5}], [{"score": 0.500001}]), agree(np.ones(2), np.array([1, 1.01]))
    (True, False)
    """
    if type(stored) is not type(found):
        return False
    if isinstance(stored, np.ndarray):
        if stored.shape != found.shape:
            return False
        if stored.dtype.kind == found.dtype.kind == "f":
            allowed = TOLERANCE * np.abs(stored[np.isfinite(stored)]).max(initial=0)
            return np.allclose(stored, found, rtol=0, atol=allowed, equal_nan=True)
        return agree(stored.tolist(), found.tolist())
    if isinstance(stored, dict):
        return stored.keys() == found.keys() and all(agree(stored[k], found[k]) for k in stored)
    if isinstance(stored, list):
        return len(stored) == len(found) and all(map(agree, stored, found))
    if isinstance(stored, float):
        return math.isclose(stored, found, rel_tol=TOLERANCE)
    return bool(stored == found)

"""Turns off the workers of a `PyDataset` whose batches would depend on their timing.

Workers draw random numbers in an arbitrary order, so each agent would get other batches despite a
seed. Threads would also draw some numbers twice, because each step restores the global generators.
"""

from __future__ import annotations

import random
import sys
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from coterie.machine.dependencies.python_random import sharing_python_states
from coterie.scripts.adapters.keras.state import keeping_random
from coterie.scripts.adapters.keras.steps import overrides
from coterie.scripts.user_loop.group_agent import GroupAgent

WORKERS_WARNING = (
    "`{name}` loads its batches without `workers`, because they would depend on the workers' "
    "timing. To keep the workers, seed a new generator with the epoch and the index in "
    "`__getitem__`, and use `on_epoch_end` instead of `on_epoch_begin`."
)


@contextmanager
def loading_repeatably(me: GroupAgent, *datasets: Any) -> Iterator[None]:
    """Turn off the workers of these datasets within the block, where that is necessary."""
    with ExitStack() as stack:
        for dataset in datasets:
            if is_tf_data(dataset):
                stack.enter_context(sharing_python_states())  # Its threads cannot be turned off.
            if _depends_on_timing(dataset, me.is_alone):
                me.warn(WORKERS_WARNING.format(name=type(dataset).__name__))
                stack.callback(setattr, dataset, "workers", dataset.workers)
                dataset.workers = 0
        yield


def is_tf_data(dataset: object) -> bool:
    """Return whether a dataset is a `tf.data.Dataset`, without importing TensorFlow."""
    tf = sys.modules.get("tensorflow")
    return tf is not None and isinstance(dataset, tf.data.Dataset)


def _depends_on_timing(dataset: Any, is_alone: bool) -> bool:
    kind = sys.modules["keras"].utils.PyDataset
    if not isinstance(dataset, kind):
        return False
    has_processes = bool(dataset.use_multiprocessing)
    if dataset.workers < (1 if has_processes else 2) or (has_processes and is_alone):
        return False
    if overrides(dataset, "on_epoch_begin", kind):  # Keras starts the workers before this hook.
        return True
    if dataset.num_batches == 0:
        return False
    # A file that `__getitem__` opened in this process would be shared by all forked workers.
    loader = DataLoader(
        dataset, None, sampler=[0, 0], num_workers=int(has_processes), collate_fn=_checksums
    )
    with keeping_random():
        return len({*loader}) > 1


def _checksums(batch: Any) -> tuple[int, ...]:
    """Return the checksums of a batch, and of the global generators after it was loaded."""
    keras = sys.modules["keras"]
    states = *np.random.get_state(), random.getstate()[1], torch.get_rng_state()
    arrays = (
        keras.ops.convert_to_numpy(each) if torch.is_tensor(each) else np.asarray(each)
        for each in (*keras.tree.flatten(batch), *states)
    )
    return tuple(zlib.crc32(each.tobytes()) for each in arrays)

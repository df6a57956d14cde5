"""The one place through which tasks load their data, so that it can come from another machine."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, cast

from coterie.runs.contents import MAX_NAME_CHARS, Contents

SCRIPT_KEY = "shared_dataset"
TRIAL_EVENT = "coterie.trial"  # says whether the next reads only try this machine's copy


@dataclass(frozen=True)
class LoadedData:
    """Datasets, with the plain values that a task computes from all of their samples."""

    datasets: Sequence[Any]
    summary: Mapping[str, Any] = field(default_factory=dict)
    notes: Sequence[str] = ()  # warnings, which may name local paths and so are not compared

    @cached_property
    def contents(self) -> Contents:
        """A summary of all values and files of the datasets that this machine has read itself."""
        from coterie.tasks.datasets.contents.summary import (  # It imports torch.
            summarize_datasets,
            summarize_values,
        )

        names = ["dataset"] if len(self.datasets) == 1 else ["train", "test"]
        names += [f"dataset {number}" for number in range(2, len(self.datasets))]
        contents = summarize_datasets(dict(zip(names, self.datasets, strict=False)))
        return contents | {"the labels and statistics": summarize_values([dict(self.summary)])}


Read = Callable[[], LoadedData]
Loader = Callable[[str, Read], LoadedData]
_loader: ContextVar[Loader | None] = ContextVar("loader", default=None)
_loaded: ContextVar[dict[str, LoadedData] | None] = ContextVar("loaded", default=None)


@contextmanager
def loading_with(loader: Loader | None) -> Iterator[None]:
    """Pass the calls of `load_data` within the block to `loader`."""
    token = _loader.set(loader)
    try:
        yield
    finally:
        _loader.reset(token)


@contextmanager
def trying_own_copy() -> Iterator[None]:
    """Tell the guards of files that the samples can be received if this block misses any."""
    sys.audit(TRIAL_EVENT, True)
    try:
        yield
    finally:
        sys.audit(TRIAL_EVENT, False)


@contextmanager
def collecting_loaded() -> Iterator[dict[str, LoadedData]]:
    """Collect the results of `load_data` within the block, by key."""
    loaded: dict[str, LoadedData] = {}
    token = _loaded.set(loaded)
    try:
        yield loaded
    finally:
        _loaded.reset(token)


def contents_by_key(loaded: Mapping[str, LoadedData]) -> Contents:
    """Return the summaries of all this data, under names that include its key."""
    return {
        f"{name} of {key}"[:MAX_NAME_CHARS]: part
        for key, data in loaded.items()
        for name, part in data.contents.items()
    }


def is_remote_agent() -> bool:
    """Return whether this agent has joined from another machine, as only those have a loader."""
    return _loader.get() is not None


def load_data(key: str, read: Read) -> LoadedData:
    """Read data, or receive it from the run. `key` identifies it on every machine."""
    loader = _loader.get()
    with loading_with(None), collecting_loaded():  # Data that `read` loads is part of this data.
        data = read() if loader is None else loader(key, read)
    if (loaded := _loaded.get()) is not None:
        loaded[key] = data
    return data


def load_dataset[T](key: str, factory: Callable[[], T]) -> T:
    """Call `load_data` for a single dataset."""
    return cast("T", load_data(key, lambda: LoadedData([factory()])).datasets[0])


def shared_dataset[T](name: str, factory: Callable[[], T]) -> T:
    """Create a script's dataset, which agents that lack its files receive from the first machine.

    Without `--share-data`, this only calls `factory`. With it, a process on the first machine runs
    the script up to these calls. They must therefore come before `coterie.join()`,
    `init_process_group()` and any training.

    Args:
        name: A name that is unique within the script, such as "train".
        factory: A function without arguments that opens the files and returns a map-style dataset.

    Returns:
        The dataset, or a read-only replacement that supports `len`, integer indices, and the
        dataset's attributes `classes`, `class_to_idx`, `targets` and `labels`.

    Raises:
        CoterieError: If this agent lacks the data, and the samples cannot be sent.

    >>> shared_dataset("train", lambda: [1, 2])
    [1, 2]
    """
    return load_dataset(f"{SCRIPT_KEY}({name!r})", factory)

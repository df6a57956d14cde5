"""The one place through which tasks load their data, so that it can come from another machine."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, TypeVar, cast

T = TypeVar("T")
SCRIPT_KEY = "shared_dataset"


@dataclass(frozen=True)
class LoadedData:
    """Datasets, with the plain values that a task computes from all of their samples."""

    datasets: Sequence[Any]
    summary: Mapping[str, Any] = field(default_factory=dict)
    notes: Sequence[str] = ()  # warnings, which may name local paths and so are not compared


Read = Callable[[], LoadedData]
Loader = Callable[[str, Read], LoadedData]
_loader: ContextVar[Loader | None] = ContextVar("loader", default=None)


@contextmanager
def loading_with(loader: Loader | None) -> Iterator[None]:
    """Pass the calls of `load_data` within the block to `loader`."""
    token = _loader.set(loader)
    try:
        yield
    finally:
        _loader.reset(token)


def is_remote_agent() -> bool:
    """Return whether this agent has joined from another machine, as only those have a loader."""
    return _loader.get() is not None


def load_data(key: str, read: Read) -> LoadedData:
    """Read data, or receive it from the run. `key` identifies it on every machine."""
    loader = _loader.get()
    with loading_with(None):  # Data that `read` loads is part of this data.
        return read() if loader is None else loader(key, read)


def load_dataset(key: str, factory: Callable[[], T]) -> T:
    """Call `load_data` for a single dataset."""
    return cast("T", load_data(key, lambda: LoadedData([factory()])).datasets[0])


def shared_dataset(name: str, factory: Callable[[], T]) -> T:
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

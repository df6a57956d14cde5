"""Summarises everything that the samples of a dataset are made from.

Reading each sample would take as long as an epoch. The summary therefore covers the collections
that the dataset holds, the module-level variables that it uses, and the files that it names or
opens. A few samples are read to observe those variables and files.
"""

from __future__ import annotations

import hashlib
import math
import os
from collections.abc import Iterable, Mapping
from contextlib import closing, suppress
from typing import Any

import numpy as np
import torch

from coterie.machine.files.content_digests import content_digests
from coterie.runs.contents import MAX_NAME_CHARS, NUM_SUMS, Content, Contents
from coterie.tasks.datasets.contents.columns import CHUNK_ITEMS, Column, columns_of
from coterie.tasks.datasets.contents.files import FileNames, files_like, recording_opened
from coterie.tasks.datasets.contents.holdings import Holdings
from coterie.tasks.datasets.passes import Streamed, is_stream, seeded_rng
from coterie.tasks.inputs.processes.module_variables import VariableUses, user_namespaces
from coterie.tasks.inputs.workers import read_samples

NUM_OBSERVED = 16  # samples
MAX_PARTS = 64  # Further collections share one part, which keeps a summary small.
NAN, INFINITY = -23.4567, 34.5678  # stand for these values in the sums


def summarize_datasets(
    datasets: Mapping[str, Any], unread: Mapping[str, Any] | None = None
) -> Contents:
    """Return a summary of each collection and each kind of file in these named datasets.

    No sample is read from the objects in `unread`, because that could change their order.

    >>> summarize_datasets({"rows": [("good", 1)]}) == summarize_datasets({"rows": [("good", 0)]})
    False
    """
    holdings = Holdings()
    for name, dataset in {**(unread or {}), **datasets}.items():
        holdings.add(name, dataset)
    parts = _Parts(holdings)  # before a dataset can cache the samples that are read next
    if holdings.is_stated:
        return parts.contents()
    with closing(VariableUses(namespaces := user_namespaces(), set())) as uses:
        opened = {name: _observe(dataset) for name, dataset in datasets.items()}
    num_folders = len(holdings.folders)
    for namespace in sorted(namespaces, key=lambda each: str(each.get("__name__"))):
        for name in sorted(n for address, n in uses.found if address == id(namespace)):
            holdings.add(name, namespace.get(name))
    if len(holdings.folders) > num_folders:  # The collections may name files in these.
        parts = _Parts(holdings)
    parts.add_new_collections()
    for name, by_sample in opened.items():
        for suffix, paths in files_like(by_sample, parts.named_among(by_sample)).items():
            parts.add(f"the {suffix or 'other'} files of `{name}`", [paths])
    return parts.contents()


def summarize_values(values: Iterable[object]) -> Content:
    """Return one summary of tensors, or of other values that name no files."""
    part = _Part()
    for column in columns_of(list(values), set()):
        part.add(column)
    return part.content()


def _observe(dataset: Any) -> list[set[str]]:
    """Read some samples, and return the files that each has opened."""
    by_sample = []
    with suppress(Exception):  # Training reports a broken dataset, with its traceback.
        if isinstance(dataset, Streamed) or is_stream(dataset):
            with seeded_rng(0), recording_opened() as opened:
                next(iter(getattr(dataset, "stream", dataset)))
            return [opened]
        last = len(dataset) - 1
        for index in sorted({last * at // (NUM_OBSERVED - 1) for at in range(NUM_OBSERVED)}):
            with suppress(Exception), seeded_rng(index), recording_opened() as opened:
                by_sample.append(opened)
                read_samples(dataset, [index])
    return by_sample


class _Parts:
    """The summaries of the collections that have been found so far."""

    def __init__(self, holdings: Holdings) -> None:
        self._holdings = holdings
        self._file_names = FileNames(holdings.folders)
        self._parts: dict[str, _Part] = {}
        self._digests: dict[str, str] = {}  # of the files, by path
        self._num_added = 0
        self.add_new_collections()

    def add_new_collections(self) -> None:
        seen = set(self._holdings.seen)
        for name, collection in [*self._holdings.collections.items()][self._num_added :]:
            self.add(f"`{name}`", columns_of(collection, seen))
            self._num_added += 1

    def add(self, name: str, columns: Iterable[Column]) -> None:
        name = name[-MAX_NAME_CHARS:] if len(self._parts) < MAX_PARTS else "its other collections"
        part = self._parts.setdefault(name, _Part())
        for column in columns:
            if paths := self._file_names.paths_in(column):
                self._digests |= content_digests(p for p in paths if p not in self._digests)
                part.add([self._digests.get(path, "") for path in paths])
            if isinstance(column, list) and column and (paths or _are_absolute(column)):
                part.add(_without_folder(column))
            else:
                part.add(column)

    def named_among(self, by_sample: Iterable[set[str]]) -> set[str]:
        """Return the opened files that a collection names, and that are thus covered."""
        opened = set().union(*by_sample)
        names = {os.path.basename(path) for path in opened}
        candidates = (
            p for p in self._digests if p[max(p.rfind("/"), p.rfind("\\")) + 1 :] in names
        )
        return opened & set(map(os.path.abspath, candidates))

    def contents(self) -> Contents:
        return {name: part.content() for name, part in self._parts.items()}


def _are_absolute(texts: list[str]) -> bool:
    return all(text[:1] == "/" or text[1:3] in (":\\", ":/") for text in texts)


def _without_folder(paths: list[str]) -> list[str]:
    """Remove the folder that differs between machines. The rest of a path may hold a label."""
    paths = [path.replace("\\", "/") for path in paths]
    common = os.path.commonprefix(paths)  # noqa: RUF071  # It is cut at a separator.
    is_one_path = all(path == common for path in paths)
    start = len(common) if is_one_path else common.rfind("/") + 1
    return [path[start:] for path in paths]


class _Part:
    """Accumulates the columns of one collection."""

    def __init__(self) -> None:
        self._digest = hashlib.sha256()
        self._weights = np.random.RandomState(0)  # Its stream never changes.
        self._sums = np.zeros(NUM_SUMS)
        self._squares = 0.0
        self._num_floats = 0

    def add(self, column: Column) -> None:
        self._digest.update(b"%d " % len(column))
        if isinstance(column, bytes):
            self._digest.update(column)
        elif isinstance(column, list):
            for start in range(0, len(column), CHUNK_ITEMS):
                text = "\0".join(column[start : start + CHUNK_ITEMS]) + "\0"
                self._digest.update(text.encode(errors="surrogatepass"))
        elif column.dtype.kind == "c":
            self._add_floats(np.concatenate([column.real, column.imag]))
        elif column.dtype.kind == "f":
            self._add_floats(column)
        else:  # The default types of integers and times depend on the system and on the library.
            wide = {"i": "<i8", "M": "<M8[us]", "m": "<m8[us]"}.get(column.dtype.kind, column.dtype)
            self._digest.update(np.ascontiguousarray(column, wide).view(np.uint8).data)

    def _add_floats(self, column: np.ndarray[Any, Any]) -> None:
        # A running position spreads short columns over all sums.
        start = self._num_floats % NUM_SUMS
        padded = np.zeros(math.ceil((start + len(column)) / NUM_SUMS) * NUM_SUMS)
        padded[start : start + len(column)] = column
        # The logarithm keeps a column of large numbers from hiding a change in another one.
        values = torch.from_numpy(padded)
        scaled = values.abs().log1p_().copysign_(values).nan_to_num_(NAN, INFINITY, -INFINITY)
        rows = scaled.numpy().reshape(-1, NUM_SUMS)
        draws = self._weights.uniform(-1, 1, len(rows))
        self._sums += np.einsum("r,rs->s", draws + np.copysign(1.0, draws), rows)
        self._squares += float(np.einsum("rs,rs->", rows, rows))
        self._num_floats += len(column)

    def content(self) -> Content:
        sums = tuple(self._sums[: self._num_floats].tolist())
        norm = math.sqrt(self._squares / max(1, len(sums)))
        return Content(digest=self._digest.hexdigest(), sums=sums, norm=norm)

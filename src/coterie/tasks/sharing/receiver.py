"""Chooses between an agent's own data and the first machine's, and finds a batch's samples."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator, Sequence, Sized
from dataclasses import dataclass, field
from typing import Any

from torch.utils.data import Subset

from coterie.errors import JobError, JoinError, quoted
from coterie.runs.contents import Content, differing_parts
from coterie.runs.log.event_text import join_some
from coterie.tasks.datasets.passes import Transformed, get_rng_states, set_rng_states
from coterie.tasks.datasets.samples import UnlabelledSamples
from coterie.tasks.images import ImageSet
from coterie.tasks.multi_task.tables import TableColumn
from coterie.tasks.multi_task.task import MultiTask
from coterie.tasks.sharing.cache import SampleCache
from coterie.tasks.sharing.datasets import RemoteSamples, remote_dataset
from coterie.tasks.sharing.loading import SCRIPT_KEY, LoadedData, Read, trying_own_copy
from coterie.tasks.sharing.source import SampleSource

TEMPORARY = (
    "Received samples may use this machine's disk. Its other users cannot read them, and they "
    "disappear with the run."
)
KEPT = (
    "Received samples stay on this machine's disk for later runs, and its other users cannot read "
    "them. To delete them, run: coterie cache clear"
)
TEST_NAMES = ("test_samples", "held_out", "test")  # of the attribute that holds a test set
TEST_BATCH_SIZE = 64  # for prefetching, whatever the size of the evaluated batches

Located = tuple[RemoteSamples, list[int]]


@dataclass
class Receiver:
    """Loads the data of an agent that may lack it."""

    name: str
    cache: SampleCache
    warn: Callable[[str], None]
    _script_keys: set[str] = field(default_factory=set)
    _has_explained: bool = False

    @trying_own_copy()
    def load(self, key: str, read: Read) -> LoadedData:
        """Return the local data if it equals the source's, and otherwise remote datasets."""
        self._check_unique(key)
        own = SampleSource()
        states = get_rng_states()
        local = None
        try:
            local = own.load(key, read)
            problem = own.descriptions[key].get("error", "")  # It may open files on demand.
        except (Exception, SystemExit) as error:  # Libraries report a missing file in many ways.
            problem = quoted(error).partition(". ")[0].rstrip(".")
        offered = self.cache.describe(key)
        if offered.get("is_invalid"):
            raise JobError(offered["error"])
        if "error" in offered:
            if local is None:
                raise JoinError(
                    f"This machine could not load {key} ({problem}), and the first machine cannot "
                    f"send it: {offered['error']}"
                )
            if differing := self._differing_parts(key, local):
                raise JoinError(
                    f"This machine's copy of {key} differs from the first machine's in "
                    f"{differing}, and the samples cannot be sent: {offered['error']}"
                )
            return local
        is_comparable = all(part["digest"] for part in offered["datasets"])
        is_similar = (
            is_comparable and own.descriptions.get(key, {}).get("digest") == offered["digest"]
        )
        if local is None or problem:
            cause = "" if os.strerror(errno.ENOENT) in problem else f" ({problem})"
            print(f"receives {key} from the first machine{cause}", flush=True)
        elif is_similar and not self._differing_parts(key, local):
            return local
        else:
            relation = "differs from" if is_comparable else "cannot be compared with"
            self.warn(
                f"The copy of {key} on {self.name} {relation} the first machine's, so {self.name} "
                "receives the samples from there."
            )
        self._explain_storage()
        set_rng_states(offered["rng_states"] or states)
        address = {"key": key, "digest": offered["digest"]}
        parts = enumerate(offered["datasets"])
        datasets = [remote_dataset(self.cache, address | {"part": n}, part) for n, part in parts]
        return LoadedData(datasets, offered["summary"], offered["notes"])

    def _differing_parts(self, key: str, local: LoadedData) -> str:
        """Name the parts in which this machine's copy differs, if the source has loaded one."""
        own = local.contents
        described = self.cache.describe(key, wants_contents=True).get("contents")
        if described is None:
            return ""
        theirs = {name: Content.model_validate(each) for name, each in described.items()}
        return join_some([*differing_parts(own, theirs), *sorted(own.keys() ^ theirs.keys())], ", ")

    def _explain_storage(self) -> None:
        if not self._has_explained:
            self._has_explained = True
            print(KEPT if self.cache.storage.limits.keeps_samples else TEMPORARY, flush=True)

    def _check_unique(self, key: str) -> None:
        if key in self._script_keys:
            raise JobError(f"The script calls {key} twice. Give each dataset its own name.")
        if key.startswith(SCRIPT_KEY):
            self._script_keys.add(key)


def is_remote(task: Any) -> bool:
    """Return whether any of a task's training samples come from another machine."""
    if isinstance(task, MultiTask):
        return any(map(is_remote, task.tasks.values()))
    return any(locate_batch(task, [0]))


def locate_batch(task: Any, indices: Sequence[int]) -> Iterator[Located]:
    """Yield the remote datasets that a training batch reads, each with its source indices."""
    if not isinstance(task, MultiTask):
        yield from locate(getattr(task, "train_samples", getattr(task, "train", None)), indices)
        return
    for source, rows in task.by_source(indices):
        if source.table is None:
            yield from locate_batch(task.tasks[source.tasks[0]], rows)
        else:
            yield from locate(source.table.inputs, rows)


def locate_test(task: Any, bounds: Sequence[int] = ()) -> Iterator[Located]:
    """Yield the remote samples of an evaluation in batches: those within `bounds`, or else all."""
    if isinstance(task, MultiTask):
        for each in task.tasks.values():
            yield from locate_test(each)
        return
    test = next((getattr(task, name) for name in TEST_NAMES if hasattr(task, name)), None)
    if not isinstance(test, Sized):
        return
    start, stop = (bounds[0], bounds[-1]) if bounds else (0, len(test))
    for first in range(start, stop, TEST_BATCH_SIZE):
        yield from locate(test, range(first, min(first + TEST_BATCH_SIZE, stop)))


def locate(dataset: Any, indices: Sequence[int]) -> Iterator[Located]:
    """Look through the wrappers whose indices are known. Others read their samples on demand."""
    match dataset:
        case RemoteSamples():
            if len(indices):
                yield dataset, dataset.source_indices(indices)
        case ImageSet(pixels=inner) | UnlabelledSamples(dataset=inner):
            yield from locate(inner, indices)
        case TableColumn():
            rows = dataset.table.answered_rows[dataset.name][list(indices)].tolist()
            yield from locate(dataset.table.inputs, rows)
        case Transformed():
            yield from locate(dataset.dataset, [index % len(dataset) for index in indices])
        case Subset() if type(dataset) is Subset and _wraps_remote(dataset):
            yield from locate(dataset.dataset, [dataset.indices[index] for index in indices])


def _wraps_remote(dataset: Any) -> bool:
    return any(locate(dataset.dataset, [0]))

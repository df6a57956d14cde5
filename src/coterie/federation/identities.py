"""Identifies the samples of a federation by their content, for the splitter and its record.

Shape suffixes: S is the number of samples.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.table_spec import TableSpec
from coterie.data.samples.datasets import ImageFiles
from coterie.data.samples.held_out import Samples, hash_all
from coterie.data.samples.split import MIN_DISTINCT_ROWS, find_groups, join_groups
from coterie.machine.dependencies.torch_modules import IGNORED
from coterie.tasks.datasets.sample_keys import Key, group_duplicates, sample_keys
from coterie.tasks.datasets.samples import MapStyle


@dataclass(frozen=True)
class Identities:
    """The digests of some samples, the first sample of each one's group, and their hashes."""

    keys: Sequence[Key]
    first_S: NDArray[Any]
    samples: Samples

    @classmethod
    def of(cls, dataset: MapStyle, job: Job, party: str = "") -> Identities | None:
        """Return None if the samples cannot be compared. `party` separates users of one record."""
        is_text = isinstance(job.task, LanguageModelSpec)
        if not (keys := sample_keys(dataset, has_labels=not is_text)):
            return None
        split = job.federation.split if job.federation else None
        first_S = np.arange(len(keys))
        if split in ("content", "distinct"):
            first_S = group_duplicates(dataset, keys, _may_be_table(dataset, job))
        if is_text and split == "content":
            keys = [_chat_key(dataset[n], key.inputs) for n, key in enumerate(keys)]
            # With only a few prompts, each response is its own observation.
            if len({key.inputs for key in keys}) >= MIN_DISTINCT_ROWS:
                first_S = find_groups(key.inputs for key in keys)
        samples = _hashed(keys, first_S, party.encode())
        if split == "content" and isinstance(dataset, ImageFiles) and dataset.groups:
            first_S = join_groups(first_S, dataset.groups)
            samples = samples.grouped(first_S)
        return cls(keys, first_S, samples)

    def part(self, indices: Sequence[int]) -> Identities:
        """Return the identities of some of the samples."""
        chosen = list(indices)
        samples = Samples(self.samples.keys_S[chosen], self.samples.groups_S[chosen])
        first_S = find_groups(self.first_S[chosen].tolist())
        return Identities([self.keys[n] for n in chosen], first_S, samples)


def _may_be_table(dataset: MapStyle, job: Job) -> bool:
    return not (
        isinstance(dataset, ImageFiles)
        or isinstance(job.task, LanguageModelSpec)
        or (isinstance(job.task, TableSpec) and any(c.kind == "text" for c in job.task.inputs))
    )


def _chat_key(examples: Sequence[Any], whole: bytes) -> Key:
    """Take the tokens without a label as the inputs, so that a corrected response stays put."""
    prompts = [each["input_ids"][each["labels"] == IGNORED] for each in examples]
    if not any(len(each) > 1 for each in prompts):  # a plain text
        return Key(whole)
    return Key(hashlib.sha256(prompts[0].tobytes()).digest(), whole)


def _hashed(keys: Sequence[Key], first_S: NDArray[Any], party: bytes) -> Samples:
    """Hash a group by its inputs if it has all samples with them, so that no label counts.

    Separate observations of equal inputs are interchangeable, so they are only numbered.
    """
    counts = Counter[Key]()
    numbered = []
    for key in keys:
        counts[key] += 1
        numbered.append(b"%b%b%b%d" % (party, *key, counts[key]))
    keys_S = hash_all(numbered)
    inputs_S = hash_all(party + key.inputs for key in keys)
    same_S = find_groups(key.inputs for key in keys)
    differs_S = first_S != first_S[same_S]
    divided = same_S[differs_S]
    is_divided_S = np.isin(same_S, divided)
    return Samples(keys_S, np.where(is_divided_S, keys_S[first_S], inputs_S))

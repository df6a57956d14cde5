"""Downloads a split of a dataset on the Hugging Face Hub. A dataset's code is never run."""

from __future__ import annotations

import functools
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from coterie.config.data_names import HUB_PREFIX
from coterie.config.installed import require_package
from coterie.data.files.data_file import DataFile
from coterie.data.files.hub_splits import DEFAULT_CONFIG, SPLIT_WORDS, Splits, choose_split
from coterie.data.pretrained.hub.failures import classify
from coterie.data.pretrained.hub.parallel import in_parallel
from coterie.data.pretrained.hub.repository import Listing, Repository
from coterie.errors import JobError, quoted

_NAME = re.compile(rf"{HUB_PREFIX}(\w[\w.-]*/\w[\w.-]*)(?:@([^#]+))?(?:#(.+))?", re.ASCII)


@dataclass(frozen=True)
class HubSplit:
    """A split of a dataset at one commit."""

    repository: str
    commit: str
    config: str
    split: str
    splits: Splits
    is_chosen: bool  # whether the user named the split

    @classmethod
    def find(cls, name: str) -> HubSplit:
        """Look up a name on the Hub. A name that was looked up before needs no connection."""
        if not (found := _NAME.fullmatch(name)):
            raise JobError(
                f"The name of the dataset is not valid. Write {HUB_PREFIX}OWNER/NAME, optionally "
                "followed by @REVISION and #SPLIT."
            )
        repository, revision, part = found.groups("")
        require_package("huggingface_hub", "a dataset on the Hub")
        with _hub_errors():
            listing = _listing(repository, revision)
            config, split, splits = choose_split(listing.files, listing.configs, part)
        return cls(repository, listing.commit, config, split, splits, part not in ("", config))

    def pinned_name(self, split: str = "") -> str:
        """Return a name of this split, or of another one, whose data can never change."""
        config = "" if self.config == DEFAULT_CONFIG else f"{self.config}/"
        return f"{HUB_PREFIX}{self.repository}@{self.commit}#{config}{split or self.split}"

    def validation_name(self) -> str | None:
        """Return the name of the validation split, unless the user has chosen a split."""
        found = [split for split in SPLIT_WORDS["validation"] if split in self.splits]
        return self.pinned_name(found[0]) if found and not self.is_chosen else None

    def download(self) -> list[DataFile]:
        """Return the files of the split in the Hub's cache."""
        names = self.splits[self.split]
        with _hub_errors():
            paths = in_parallel(Repository(self.repository, self.commit, "dataset").download, names)
        return [DataFile(p, f"{self.repository}/{n}") for p, n in zip(paths, names, strict=True)]


@functools.cache  # A branch must name the same commit throughout a command.
def _listing(name: str, revision: str) -> Listing:
    repository = Repository(name, revision or None, "dataset")
    listing = repository.listing()
    repository.remember(listing.commit)
    return listing


@contextmanager
def _hub_errors() -> Iterator[None]:
    try:
        yield
    except JobError:
        raise
    except Exception as error:
        if failure := classify(error):
            raise failure.error("The dataset") from error
        raise JobError(
            f"The dataset could not be downloaded ({quoted(error):.200}). Download its files "
            "yourself, and name them."
        ) from error

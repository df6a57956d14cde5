"""Downloads a split of a dataset on the Hugging Face Hub. A dataset's code is never run."""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from coterie.config.data_names import HUB_PREFIX
from coterie.config.installed import require_package
from coterie.data.files.data_file import DataFile
from coterie.data.files.hub_splits import DEFAULT_CONFIG, SPLIT_WORDS, Splits, choose_split
from coterie.data.pretrained.model_cache import cache_folder
from coterie.errors import JobError, quoted
from coterie.machine.atomic_file import atomic_write

_NAME = re.compile(rf"{HUB_PREFIX}(\w[\w.-]*/\w[\w.-]*)(?:@([^#]+))?(?:#(.+))?", re.ASCII)
_COMMIT = re.compile("[0-9a-f]{40}")
TIMEOUT_S = 30
_PROBLEMS = {
    "GatedRepoError": "is gated. Accept its terms on the Hub, and set HF_TOKEN to an access token.",
    "RevisionNotFoundError": "does not have this revision. Check the part after the @.",
    "RepositoryNotFoundError": "is not on the Hub. Check its name. For a private dataset, set "
    "HF_TOKEN to an access token.",
}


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
        """Look up a name on the Hub. A commit that was looked up before needs no connection."""
        if not (found := _NAME.fullmatch(name)):
            raise JobError(
                f"The name of the dataset is not valid. Write {HUB_PREFIX}OWNER/NAME, optionally "
                "followed by @REVISION and #SPLIT."
            )
        repository, revision, part = found.groups("")
        require_package("huggingface_hub", "a dataset on the Hub")
        with _hub_errors():
            listing = _listing(repository, revision)
            config, split, splits = choose_split(listing["files"], listing["configs"], part)
        return cls(repository, listing["commit"], config, split, splits, part not in ("", config))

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
        from huggingface_hub import hf_hub_download

        fetch = functools.partial(
            hf_hub_download, self.repository, repo_type="dataset", revision=self.commit
        )
        with _hub_errors():
            names = self.splits[self.split]
            return [DataFile(Path(fetch(name)), f"{self.repository}/{name}") for name in names]


@functools.cache  # A branch must name the same commit throughout a command.
def _listing(repository: str, revision: str) -> Any:
    folder = cache_folder() / "listings"
    if _COMMIT.fullmatch(revision):
        with suppress(OSError, ValueError):
            return json.loads((folder / f"{revision}.json").read_bytes())
    from huggingface_hub import HfApi

    info = HfApi().dataset_info(repository, revision=revision or None, timeout=TIMEOUT_S)
    if not _COMMIT.fullmatch(info.sha or ""):
        raise ValueError("the response names no commit")
    listing = {
        "commit": info.sha,
        "files": [each.rfilename for each in info.siblings or ()],
        "configs": (info.card_data and info.card_data.get("configs")) or [],
    }
    with suppress(OSError):
        folder.mkdir(parents=True, exist_ok=True)
        with atomic_write(folder / f"{info.sha}.json") as draft:
            draft.write_text(json.dumps(listing), encoding="utf-8")
    return listing


@contextmanager
def _hub_errors() -> Iterator[None]:
    try:
        yield
    except JobError:
        raise
    except (
        Exception
    ) as error:  # The Hub's HTTP library, and so its errors, differ between versions.
        problem = _PROBLEMS.get(type(error).__name__) or (
            f"cannot be downloaded ({quoted(error):.200}). Check your connection, or download its "
            "files and name them."
        )
        raise JobError(f"The dataset {problem}") from error

"""Lists a repository on the Hub, and downloads its files into the cache of `huggingface_hub`.

That cache has a documented layout: `blobs/ETAG` holds a file, `snapshots/COMMIT/NAME` links to it,
and `refs/BRANCH` holds a commit.
"""

from __future__ import annotations

import errno
import hashlib
import json
import os
import re
import shutil
from contextlib import closing, suppress
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

from coterie.data.pretrained.download_lock import download_lock
from coterie.data.pretrained.hub.failures import DamagedFile, classify
from coterie.data.pretrained.hub.retries import PATIENCE_S, patiently
from coterie.data.pretrained.hub.streams import NoRanges, stream
from coterie.data.pretrained.model_cache import cache_folder
from coterie.debug_log import log_fallback
from coterie.errors import format_size
from coterie.machine.files.atomic_file import atomic_write, replace_file
from coterie.machine.host.keep_awake import keep_awake

COMMIT = re.compile("[0-9a-f]{40}")
ETAG = re.compile("[0-9a-f]{40}|[0-9a-f]{64}")
SHA256 = re.compile("[0-9a-f]{64}")  # Only large files have this kind of tag.
PLAIN_PATH = re.compile(r"[^./\\:][^/\\:]*(/[^./\\:][^/\\:]*)*")  # It cannot leave its folder.
MIN_SHOWN_BYTES = 8 << 20  # for a progress bar


@dataclass(frozen=True)
class Listing:
    """The contents of a repository at one commit."""

    commit: str
    files: list[str]
    configs: list[Any]  # of a dataset


@dataclass(frozen=True)
class Repository:
    """A model or a dataset. Its methods raise the errors that `classify` explains."""

    name: str
    revision: str | None = None
    kind: str = "model"

    def at(self, commit: str) -> Repository:
        """Return the same repository at a commit."""
        return Repository(self.name, commit, self.kind)

    def listing(self, is_needed: bool = True) -> Listing:
        """Return the contents. Without the Hub, a branch stands for the commit that it last had.

        Args:
            is_needed: Whether to wait for the Hub if the contents are not known.
        """
        from huggingface_hub.errors import RevisionNotFoundError

        stored = self._stored_listing()
        if stored and stored.commit == self.revision:
            return stored
        try:
            return patiently(self._list, self.name, PATIENCE_S if is_needed and not stored else 0)
        except Exception as error:
            if stored is None or isinstance(error, RevisionNotFoundError) or not classify(error):
                raise
        return stored

    def cached(self, file: str) -> Path | None:
        """Return a file in the cache, or None, without using the network."""
        with suppress(ImportError, ValueError):
            from huggingface_hub import try_to_load_from_cache

            if isinstance(path := try_to_load_from_cache(self.name, file, **self._options), str):
                return Path(path)
        return None

    def download(self, file: str, is_needed: bool = True) -> Path:
        """Return a file in the cache. An interrupted download continues, even in a new process."""
        from huggingface_hub import constants, get_hf_file_metadata

        cached = self.cached(file)
        if cached and COMMIT.fullmatch(self.revision or ""):
            return cached
        # Some mirrors fetch a file before they describe it, so their users raise this time-out.
        describe = partial(get_hf_file_metadata, timeout=constants.HF_HUB_ETAG_TIMEOUT)
        limit_s = PATIENCE_S if is_needed and not cached else 0
        etag = ""
        try:
            found = patiently(lambda: describe(self.url(file)), self.name, limit_s)
            etag = found.etag or ""
            with suppress(NoRanges):
                if path := self._resume(file, found.commit_hash or "", etag, found.size):
                    return path
        except Exception as error:
            failure = classify(error)
            if cached and (failure is None or failure.is_temporary):
                return cached
            if failure is None or failure.is_temporary or failure.is_disk_full:
                raise
            log_fallback(f"{file} is downloaded by huggingface_hub.")
        return self._download_with_library(file, etag, cached)

    def remember(self, commit: str) -> None:
        """Make the revision stand for this commit whenever the Hub cannot be reached."""
        if self.revision != commit and PLAIN_PATH.fullmatch(branch := self.revision or "main"):
            _store(self._folder / "refs" / branch, commit)

    def url(self, file: str) -> str:
        """Return the address of a file, which follows HF_ENDPOINT."""
        from huggingface_hub import hf_hub_url

        return str(hf_hub_url(self.name, file, **self._options))

    def snapshot(self, commit: str) -> Path:
        """Return the folder of a commit's files in the cache."""
        return self._folder / "snapshots" / commit

    @property
    def _options(self) -> dict[str, Any]:
        return {"revision": self.revision, "repo_type": self.kind}

    @property
    def _folder(self) -> Path:
        from huggingface_hub import constants

        return Path(constants.HF_HUB_CACHE, "--".join([f"{self.kind}s", *self.name.split("/")]))

    def _list(self) -> Listing:
        from huggingface_hub import HfApi
        from huggingface_hub.errors import FileMetadataError

        try:
            info = HfApi().repo_info(self.name, **self._options)
        except (json.JSONDecodeError, LookupError, TypeError) as error:
            raise FileMetadataError from error
        if not COMMIT.fullmatch(info.sha or ""):
            raise FileMetadataError
        configs = (info.card_data and info.card_data.get("configs")) or []
        listing = Listing(info.sha, [each.rfilename for each in info.siblings or ()], configs)
        _store(_listing_file(listing.commit), json.dumps(asdict(listing), default=str))
        return listing

    def _stored_listing(self) -> Listing | None:
        with suppress(OSError, ValueError, TypeError):
            commit = self.revision or "main"
            if not COMMIT.fullmatch(commit):
                commit = (self._folder / "refs" / commit).read_text(encoding="utf-8")
            return Listing(**json.loads(_listing_file(commit).read_bytes()))
        return None

    def _download_with_library(self, file: str, etag: str, cached: Path | None) -> Path:
        """Let the library try, which knows more servers and remembers which files do not exist."""
        from huggingface_hub import hf_hub_download

        blob = self._folder / "blobs" / etag
        is_checked = SHA256.fullmatch(etag) and not blob.exists()
        fetch = partial(hf_hub_download, self.name, file, **self._options)
        try:
            path = Path(patiently(fetch, self.name))
        except OSError as error:
            if type(error) is OSError and error.errno is None and classify(error) is None:
                raise DamagedFile.named(f"{self.name}/{file}") from error  # It had the wrong size.
            raise
        if is_checked and path != cached and not _has_etag(path, etag):
            path.unlink()
            blob.unlink(missing_ok=True)
            raise DamagedFile.named(f"{self.name}/{file}")
        if ETAG.fullmatch(etag) and path != cached and blob.with_suffix(".incomplete").exists():
            with download_lock(blob, "HF_HUB_CACHE"):
                blob.with_suffix(".incomplete").unlink(missing_ok=True)
        return path

    def _resume(self, file: str, commit: str, etag: str, num_bytes: int | None) -> Path | None:
        """Complete a file, or return None if the server describes it in an unusual way."""
        is_usual = COMMIT.fullmatch(commit) and ETAG.fullmatch(etag) and PLAIN_PATH.fullmatch(file)
        if not is_usual or num_bytes is None:
            return None
        path = self.snapshot(commit) / file
        blob = self._folder / "blobs" / etag
        if not path.exists():
            blob.parent.mkdir(parents=True, exist_ok=True)
            with download_lock(blob, "HF_HUB_CACHE"):
                if not (path.exists() or blob.exists()):
                    _fill(blob, self.at(commit).url(file), num_bytes, f"{self.name}/{file}")
                _link(path, blob)
        self.remember(commit)
        return path


def _fill(blob: Path, url: str, num_bytes: int, what: str, may_repeat: bool = True) -> None:
    from huggingface_hub.utils import tqdm

    draft = blob.with_suffix(".incomplete")
    start = draft.stat().st_size if draft.exists() else 0
    if (free_bytes := shutil.disk_usage(blob.parent).free) < num_bytes - start:
        needed, free = (format_size(each, "MB") for each in (num_bytes - start, free_bytes))
        raise OSError(errno.ENOSPC, f"{needed} are needed in {blob.parent}, but {free} are free")
    is_hidden = num_bytes < MIN_SHOWN_BYTES or None  # None hides it only outside a terminal.
    shown = {"desc": what.rpartition("/")[2], "unit": "B", "unit_scale": True, "disable": is_hidden}
    with (
        keep_awake(),
        draft.open("ab") as file,
        tqdm(total=num_bytes, initial=start, leave=False, **shown) as bar,
        closing(stream(url, range(start, num_bytes), what, is_end=True)) as chunks,
    ):
        for chunk in chunks:
            bar.update(file.write(chunk))
        file.flush()
        os.fsync(file.fileno())
    # A small file that an earlier process has begun cannot be checked, but is cheap to repeat.
    if _has_etag(draft, blob.name) if SHA256.fullmatch(blob.name) else not start:
        return replace_file(draft, blob)
    draft.unlink()
    if not may_repeat:
        raise DamagedFile.named(what)
    return _fill(blob, url, num_bytes, what, may_repeat=False)


def _has_etag(path: Path, etag: str) -> bool:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest() == etag


def _link(path: Path, blob: Path) -> None:
    from huggingface_hub import constants

    if path.exists():
        return None
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)  # a link whose blob was deleted
    with suppress(OSError):  # On Windows, only administrators and developers may create links.
        if not constants.HF_HUB_DISABLE_SYMLINKS:
            return path.symlink_to(os.path.relpath(blob, path.parent))
    with atomic_write(path) as draft:
        try:
            draft.hardlink_to(blob)
        except OSError:
            shutil.copyfile(blob, draft)


def _listing_file(commit: str) -> Path:
    return cache_folder() / "listings" / f"{commit}.json"


def _store(path: Path, text: str) -> None:
    with suppress(OSError):  # A cache that others have filled may be read-only.
        path.parent.mkdir(parents=True, exist_ok=True)
        with atomic_write(path) as draft:
            draft.write_text(text, encoding="utf-8")

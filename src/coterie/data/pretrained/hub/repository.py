"""Lists a repository on the Hub, and downloads its files into the cache of `huggingface_hub`.

That cache has a documented layout: `blobs/ETAG` holds a file, `snapshots/COMMIT/NAME` links to it,
and `refs/BRANCH` holds a commit. The library downloads into a staging folder, and a file enters the
cache only after its digest was checked. So no other process can read a damaged file, and a killed
process cannot leave one behind.
"""

from __future__ import annotations

import errno
import hashlib
import json
import os
import re
import shutil
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from coterie.data.pretrained.download_lock import download_lock
from coterie.data.pretrained.hub.failures import DamagedFile, DownloadError, classify
from coterie.data.pretrained.hub.timeouts import limit_timeouts
from coterie.data.pretrained.model_cache import cache_folder
from coterie.errors import format_size, quoted
from coterie.machine.files.atomic_file import atomic_write, replace_file
from coterie.machine.host.keep_awake import keep_awake

COMMIT = re.compile("[0-9a-f]{40}|[0-9a-f]{64}")  # Git uses SHA-1 or SHA-256.
SHA1 = re.compile("[0-9a-f]{40}")
SHA256 = re.compile("[0-9a-f]{64}")
PLAIN_NAME = re.compile(r"[^./\\:][^/\\:]*")  # It cannot leave its folder.
PLAIN_PATH = re.compile(f"{PLAIN_NAME.pattern}(/{PLAIN_NAME.pattern})*")
STAGING = ".staging"
LISTING_TIMEOUT_S = 30.0  # By default, the library would wait for a listing forever.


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

    def listing(self) -> Listing:
        """Return the contents. Without the Hub, a branch stands for the commit that it last had."""
        from huggingface_hub.errors import RevisionNotFoundError

        limit_timeouts()
        stored = self._stored_listing()
        if stored and stored.commit == self.revision:
            return stored
        try:
            return self._list()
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
        """Return a file in the cache, and download it if it is missing or outdated.

        Args:
            file: Its path in the repository.
            is_needed: Whether the library retries if the Hub cannot be reached.
        """
        from huggingface_hub import constants, get_hf_file_metadata
        from huggingface_hub.errors import FileMetadataError

        limit_timeouts()
        if path := self._current(file):
            return path
        timeout_s = constants.HF_HUB_ETAG_TIMEOUT
        metadata = get_hf_file_metadata(
            self.url(file), timeout=timeout_s, retry_on_errors=is_needed
        )
        commit = metadata.commit_hash or ""
        etag = metadata.etag or ""
        if not (COMMIT.fullmatch(commit) and PLAIN_NAME.fullmatch(etag)):
            raise FileMetadataError  # Both become parts of paths.
        pinned = self.at(commit)
        path = pinned.cached(file) or pinned._fetch(file, etag, metadata.size or 0)
        self.remember(commit)
        return path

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
        from huggingface_hub import HfApi, constants
        from huggingface_hub.errors import FileMetadataError

        timeout_s = max(LISTING_TIMEOUT_S, constants.HF_HUB_ETAG_TIMEOUT)
        try:
            info = HfApi().repo_info(self.name, timeout=timeout_s, **self._options)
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

    def _current(self, file: str) -> Path | None:
        """Return a cached file, unless the Hub says that its branch has moved on."""
        from huggingface_hub import hf_hub_download

        cached = self.cached(file)
        if cached is None or COMMIT.fullmatch(self.revision or ""):
            return cached
        commit = hf_hub_download(self.name, file, dry_run=True, **self._options).commit_hash
        if path := self.at(commit).cached(file):
            self.remember(commit)
        return path

    def _fetch(self, file: str, etag: str, num_bytes: int) -> Path:
        """Put a file of this commit into the cache."""
        from huggingface_hub import hf_hub_download

        blob = self._folder / "blobs" / etag
        # The folder depends only on the file's name, so the next attempt finds what is left in it.
        staging = self._folder / STAGING / hashlib.sha256(file.encode()).hexdigest()[:16]
        staging.parent.mkdir(parents=True, exist_ok=True)
        with download_lock(staging, "HF_HUB_CACHE"):
            shutil.rmtree(staging, ignore_errors=True)
            if blob.exists():
                # Another commit or process has provided the content, so the library only links it.
                hf_hub_download(self.name, file, **self._options)
            else:
                _check_free_space(self._folder, num_bytes)
                try:
                    _move_to_blob(self._download_checked(file, etag, staging), blob)
                finally:
                    shutil.rmtree(staging, ignore_errors=True)
            path = self.snapshot(str(self.revision)) / file
            _link(path, blob)
        return path

    def _download_checked(self, file: str, etag: str, folder: Path) -> Path:
        """Download a file into a folder, or raise DamagedFile if it differs from its ETag."""
        from huggingface_hub import hf_hub_download

        try:
            with keep_awake():
                path = Path(hf_hub_download(self.name, file, local_dir=folder, **self._options))
        except Exception as error:
            if classify(error):
                raise
            # A wrong size and the errors of the Xet client have no types of their own.
            if "Consistency check failed" in str(error):
                raise DamagedFile.named(f"{self.name}/{file}") from error
            raise DownloadError(
                f"The file {self.name}/{file} could not be downloaded ({quoted(error):.200}). Run "
                "the command again. If your network blocks the Hub's Xet storage, set "
                "HF_HUB_DISABLE_XET=1."
            ) from error
        if not _matches_etag(path, etag):
            raise DamagedFile.named(f"{self.name}/{file}")
        return path


def _check_free_space(folder: Path, num_bytes: int) -> None:
    """Fail before the download. The library would only warn, and then fill the disk."""
    free_bytes = shutil.disk_usage(folder).free
    if free_bytes < num_bytes:
        needed = format_size(num_bytes, "MB")
        free = format_size(free_bytes, "MB")
        raise OSError(errno.ENOSPC, f"{needed} are needed in {folder}, but {free} are free")


def _matches_etag(path: Path, etag: str) -> bool:
    """Return whether a file has this digest. An ETag that is no digest matches every file."""
    if not (SHA1.fullmatch(etag) or SHA256.fullmatch(etag)):
        return True
    algorithm = "sha256" if SHA256.fullmatch(etag) else "sha1"
    # The ETag of a large file hashes its content. That of a small file is its object ID in Git.
    git_header = b"blob %d\0" % path.stat().st_size
    return any(_digest(path, algorithm, prefix) == etag for prefix in (b"", git_header))


def _digest(path: Path, algorithm: str, prefix: bytes) -> str:
    hasher = hashlib.new(algorithm, prefix, usedforsecurity=False)
    with path.open("rb") as file:
        return hashlib.file_digest(file, lambda: hasher).hexdigest()


def _move_to_blob(path: Path, blob: Path) -> None:
    blob.parent.mkdir(exist_ok=True)
    # A blob is never checked again, so a power failure must not leave a partial one.
    with atomic_write(blob, is_durable=True) as draft:
        replace_file(path, draft)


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

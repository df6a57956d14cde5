"""The cache of received models and of the layers of split models, beside the Hub's own cache.

models/HASH/     the files of a received model, or of a converted GGUF file
weights/HASH/    the tensors of a split model
rounded/HASH/    the weights of a model in 8 or 4 bits
tokens/HASH/     tokenized fine-tuning data
images/SIZE/     decoded and resized images
samples/HASH/    received samples, if their owner allows keeping them
"""

from __future__ import annotations

import atexit
import functools
import os
import shutil
import tempfile
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from coterie.errors import CoterieError
from coterie.machine.files.cache_space import IMAGES
from coterie.machine.files.cache_space import cache_folder as cache_folder
from coterie.machine.files.eviction import evict_oldest

if TYPE_CHECKING:
    from filelock import BaseFileLock

MODELS = "models"
LAYERS = "weights"
ROUNDED = "rounded"
TOKENS = "tokens"
SAMPLES = "samples"
NAME_FILE = ".name"
DISK_REMEDY = (
    "Free some space, for example with `coterie cache clear`, or set HF_ASSETS_CACHE to another "
    "folder."
)


def writable_models_folder() -> Path:
    """Return the folder of received models, or a temporary one if the cache is read-only."""
    folder = cache_folder() / MODELS
    with suppress(OSError):
        folder.mkdir(parents=True, exist_ok=True)
    return folder if os.access(folder, os.W_OK) else _substitute(folder)


@functools.cache
def _substitute(folder: Path) -> Path:
    print(f"{folder} is not writable. Set HF_ASSETS_CACHE to keep models for later runs.")
    temporary = tempfile.mkdtemp(prefix="coterie-")
    atexit.register(shutil.rmtree, temporary, ignore_errors=True)
    return Path(temporary)


def mark_used(folder: Path, name: str) -> None:
    """Create a folder of the cache, and record its model's name and the time."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / NAME_FILE).write_text(name, encoding="utf-8")


def transfer_lock(folder: Path) -> BaseFileLock:
    """Return the lock that a process holds while it fills or removes a folder."""
    from filelock import FileLock

    return FileLock(folder.with_suffix(".lock"))


@dataclass(frozen=True)
class CachedModel:
    """Everything that the cache holds under one name."""

    name: str
    folders: tuple[Path, ...]
    num_bytes: int
    last_used_s: float  # Unix time

    @property
    def is_incomplete(self) -> bool:
        """Whether a transfer is running or was interrupted."""
        return any(any(folder.glob("*.partial")) for folder in self.folders)

    def remove(self) -> None:
        """Delete the files, or raise CoterieError if that is not possible now."""
        try:
            for folder in self.folders:
                with transfer_lock(folder).acquire(timeout=0):
                    shutil.rmtree(folder)
        except OSError as error:
            cause = "an agent is receiving it" if isinstance(error, TimeoutError) else error
            raise CoterieError(
                f"{self.name} cannot be removed: {cause}. Stop this machine's agents, and try "
                "again."
            ) from error


def cached_models() -> list[CachedModel]:
    """List the cache, the most recently used model first."""
    folders: dict[str, list[Path]] = {}
    for kind in (MODELS, LAYERS, ROUNDED, TOKENS, IMAGES, SAMPLES):
        for folder in filter(Path.is_dir, (cache_folder() / kind).glob("*")):
            file = folder / NAME_FILE
            name = file.read_text(encoding="utf-8", errors="replace") if file.exists() else ""
            folders.setdefault(name or folder.name, []).append(folder)
    models = [_measure(name, tuple(each)) for name, each in folders.items()]
    return sorted(models, key=lambda model: -model.last_used_s)


def trim_cache(kind: str, max_bytes: int) -> None:
    """Delete the least recently used folders of one kind, until the others fit into a size."""
    folders = filter(Path.is_dir, (cache_folder() / kind).glob("*"))
    models = [_measure(folder.name, (folder,)) for folder in folders]
    entries = [(model.last_used_s, model.num_bytes, model) for model in models]
    used_bytes = sum(model.num_bytes for model in models)
    evict_oldest(entries, _remove_unless_locked, used_bytes - max_bytes)


def _remove_unless_locked(model: CachedModel) -> None:
    # A locked folder counts as removed, so that it does not push a newer one out of the cache.
    with suppress(CoterieError):
        model.remove()


def _measure(name: str, folders: tuple[Path, ...]) -> CachedModel:
    files = []
    for path in (path for folder in folders for path in folder.rglob("*")):
        with suppress(FileNotFoundError):  # A running job may replace its files.
            files += [path.stat()] if path.is_file() else []
    num_bytes = sum({file.st_ino: file.st_size for file in files}.values())  # Links count once.
    return CachedModel(name, folders, num_bytes, max((f.st_mtime for f in files), default=0.0))

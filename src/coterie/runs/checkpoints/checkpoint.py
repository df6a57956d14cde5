"""Writes checkpoints atomically, and verifies every byte when reading them.

    runs/<name>/latest                             the name of the latest checkpoint: step-N
    runs/<name>/checkpoints/step-N/meta.json       size and SHA-256 of every file
                                  /model.safetensors
                                  /state/<agent>.safetensors

A split model has `shards/model-N.safetensors` in place of `model.safetensors`.
Names that start with a dot are temporary. Files are handled as bytes, so torch is not needed.
"""

from __future__ import annotations

import errno
import os
import re
import shutil
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, count, zip_longest
from pathlib import Path, PurePosixPath
from typing import Any, cast

from coterie.config.job import Job
from coterie.config.task_section import SplitSpec
from coterie.config.task_specs import DatasetTaskSection
from coterie.errors import CheckpointError
from coterie.machine.files.atomic_file import replace_file, sync_folder
from coterie.runs.checkpoints.draft_file import UploadedFile
from coterie.runs.checkpoints.file_data import FileData, blocks_of
from coterie.runs.checkpoints.manifest import (
    JSON,
    META_FILE,
    FileEntry,
    digest,
    encode_meta,
    read_meta,
    shard_files,
    verified_files,
    verify_files,
)
from coterie.runs.checkpoints.staged_files import StagedFile, write_blocks
from coterie.types import Layout

NUM_WRITERS = 8  # Files are hashed while their writes wait for the disk.

_STEP_FOLDER = re.compile(r"step-(\d+)")
_REPLACED_FOLDER = re.compile(r"\.step-(\d+)\.replaced")
_TEMPORARY_ENTRY = re.compile(r"\.(step-\d+|latest)\.(partial|replaced|pruned)")
# Raise this when the same data gets another digest, as it does with a new encoding of samples.
DIGEST_VERSION = 1
CHANGED_ORDER_ERROR = (
    "The samples or their order differ from those of the checkpoint, so the run would repeat, skip "
    "or hold out other samples. Resume with the same data and seed, or start a new run with --from."
)


@dataclass(frozen=True)
class LoadedCheckpoint:
    """The verified content of a checkpoint. The files of a split model are left on disk."""

    folder: Path
    step: int
    meta: Mapping[str, JSON]
    files: Mapping[str, bytes]


def save(
    run: Path, step: int, files: Mapping[str, FileData], meta: Mapping[str, JSON], keep: int = 3
) -> Path:
    """Write a checkpoint, point `latest` to it, remove old ones, and return its folder.

    File names are relative, such as `state/laptop.safetensors`. A checkpoint of the same step is
    replaced. Only one process may write to a run folder.

    Raises:
        CheckpointError: If the disk fails. All earlier checkpoints are kept.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as run:
    ...     written = save(Path(run), 20, {"model.safetensors": b"weights"}, {"loss": 0.5})
    ...     print(written.name, load(Path(run)).meta)
    step-20 {'loss': 0.5}
    """
    if step < 0 or keep < 1:
        raise CheckpointError(
            f"Cannot save step {step} and keep {keep} checkpoints. The step must be at least 0, "
            "and at least 1 checkpoint must be kept."
        )
    sizes = {name: FileEntry(bytes=len(data), sha256="0" * 64) for name, data in files.items()}
    meta_bytes = len(encode_meta(step, sizes, meta))  # This also checks the names and the meta.
    folder = run / "checkpoints"
    try:
        folder.mkdir(parents=True, exist_ok=True)
        _clean_up(folder)
        _write(folder / f".step-{step}.partial", step, files, meta)
        _commit(run, step)
    except OSError as error:
        with suppress(OSError):
            _clean_up(folder)
        raise _write_error(run, step, meta_bytes + sum(map(len, files.values())), error) from error
    _prune(folder, step, keep)
    return folder / f"step-{step}"


def move_into(run: Path, saved: LoadedCheckpoint) -> None:
    """Make a verified checkpoint on the same disk the only one of a run folder."""
    folder = run / "checkpoints"
    folder.mkdir(exist_ok=True)
    _clean_up(folder)
    for inner in (saved.folder, *filter(Path.is_dir, saved.folder.rglob("*"))):
        sync_folder(inner)
    replace_file(saved.folder, folder / f".step-{saved.step}.partial")
    _commit(run, saved.step)
    _prune(folder, saved.step, keep=1)


def load(path: Path) -> LoadedCheckpoint:
    """Load a checkpoint folder, or the latest checkpoint of a run folder.

    Raises:
        CheckpointError: If it is damaged. The message names the newest good checkpoint before it.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as run:
    ...     written = save(Path(run), 20, {"model.safetensors": b"weights"}, {})
    ...     load(written).files
    {'model.safetensors': b'weights'}
    """
    folder, *older = _candidates(path.absolute())
    try:
        return _load(folder)
    except CheckpointError as damage:
        raise _damage_error(damage, _first_good(older)) from damage


def load_resumable(path: Path, reads_files: bool = True) -> tuple[LoadedCheckpoint, str]:
    """Return the checkpoint to resume from, and a warning if a later one is damaged.

    For a run folder, this is its newest good checkpoint. A damaged checkpoint folder is refused.
    Without `reads_files`, the files are verified but left on disk.
    """
    folder, *older = _candidates(path.absolute())
    try:
        saved = _load(folder, reads_files)
        warning = ""
    except CheckpointError as damage:
        good = _first_good(older)
        if folder == path.absolute() or good is None:
            raise _damage_error(damage, good) from damage
        warning = f"{damage} Resuming from {good.name}, the newest good checkpoint."
        saved = _load(good, reads_files)
    if reads_files and is_sharded(saved.folder):
        raise CheckpointError(
            f"{saved.folder} holds a split model, which this kind of run cannot load. Resume its "
            "own job with `coterie train`."
        )
    return saved, warning


def is_sharded(folder: Path) -> bool:
    """Return whether a checkpoint folder holds a split model."""
    return bool(shard_files(read_meta(folder)[2]))


def newest_checkpoint(run: Path) -> Path | None:
    """Return a run's newest undamaged checkpoint, or None if it has none.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as run:
    ...     written = save(Path(run), 20, {"model.safetensors": b"weights"}, {})
    ...     newest_checkpoint(Path(run)) == written, newest_checkpoint(Path(run, "other"))
    (True, None)
    """
    return _first_good(run_checkpoints(run))


def describe_layout(layout: Layout) -> dict[str, JSON]:
    """Return a parameter layout as JSON values for `meta["layout"]`.

    >>> describe_layout(Layout(("head.bias",), ((4,),)))
    {'names': ['head.bias'], 'shapes': [[4]]}
    """
    return {"names": list(layout.names), "shapes": [list(shape) for shape in layout.shapes]}


def must_match_digests(job: Job, meta: Mapping[str, Any]) -> bool:
    """Return whether a resumed run's data must have the digests that its checkpoint has stored.

    If samples are held out by their content, the data may be sorted or corrected. The rest of an
    unfinished epoch is then another random part of the training samples.
    """
    if job.script or isinstance(job.task, DatasetTaskSection):
        return True  # Coterie does not encode these samples, so their digests have no version.
    splits_by_content = isinstance(job.task, SplitSpec) and job.task.splits_by_content
    return meta.get("digest_version") == DIGEST_VERSION and not splits_by_content


def has_changed_order(order_digest: int, job: Job, meta: Mapping[str, Any]) -> bool:
    """Return whether the samples or their order have changed since the checkpoint was saved."""
    return must_match_digests(job, meta) and meta.get("order_digest") not in (None, order_digest)


def check_order(order_digest: int, job: Job, meta: Mapping[str, Any]) -> None:
    """Raise CheckpointError if a run would resume on other samples than its checkpoint had."""
    if has_changed_order(order_digest, job, meta):
        raise CheckpointError(CHANGED_ORDER_ERROR)


def check_layout(expected: Layout, meta: Mapping[str, JSON]) -> None:
    """Raise CheckpointError if a checkpoint belongs to another model.

    >>> layout = Layout(("head.bias",), ((4,),))
    >>> check_layout(layout, {"layout": describe_layout(layout)})
    """
    layout = meta.get("layout")
    if not isinstance(layout, Mapping) or not layout.keys() >= {"names", "shapes"}:
        raise CheckpointError(
            f"The checkpoint does not describe its model's parameters: its layout is {layout!r}. "
            "Resume from a checkpoint that this run wrote."
        )
    pairs = zip_longest(
        _describe_parameters(describe_layout(expected)),
        _describe_parameters(layout),
        fillvalue="none",
    )
    for position, (wanted, found) in enumerate(pairs, start=1):
        if wanted != found:
            raise CheckpointError(
                f"This is a checkpoint of another model: parameter {position} is {found} in the "
                f"checkpoint, but {wanted} in the model. Resume with the model that wrote it, or "
                "start a new run."
            )


def _describe_parameters(layout: Mapping[str, JSON]) -> list[str]:
    """Describe each parameter as text, such as `head.weight (10 x 64)`."""
    names = cast("Sequence[str]", layout["names"])
    shapes = cast("Sequence[Sequence[int]]", layout["shapes"])
    return [
        f"{name} ({' x '.join(map(str, shape)) or 'a scalar'})"
        for name, shape in zip(names, shapes, strict=True)
    ]


# -- finding and reading -------------------------------------------------------------------------


def _load(folder: Path, reads_files: bool = True) -> LoadedCheckpoint:
    step, meta, manifest = read_meta(folder)
    if not reads_files or shard_files(manifest):
        verify_files(folder, manifest)
        return LoadedCheckpoint(folder, step, meta, {})
    return LoadedCheckpoint(folder, step, meta, dict(verified_files(folder, manifest)))


def _candidates(path: Path) -> list[Path]:
    """Return the checkpoint that a path refers to, followed by the older ones."""
    if _STEP_FOLDER.fullmatch(path.name) or (path / META_FILE).exists():
        step = _step_of(path.name)
        others = _by_step(path.parent)
        return [path, *(folder for number, folder in others if step is None or number < step)]
    if checkpoints := run_checkpoints(path):
        return checkpoints
    raise CheckpointError(
        f"There is no checkpoint in {path}. Give --resume-from a checkpoint folder, or the folder "
        "of a run that has written one."
    )


def run_checkpoints(run: Path) -> list[Path]:
    """Return a run's checkpoint folders, the latest first, without verifying them.

    Steps after `latest` are left out. They were abandoned when the run resumed from an earlier one.
    """
    by_step = _by_step(run / "checkpoints")
    latest = None
    with suppress(OSError):
        latest = _step_of((run / "latest").read_text(errors="replace").strip())
    until_latest = [folder for step, folder in by_step if latest is None or step <= latest]
    return until_latest or [folder for _, folder in by_step]


def _by_step(folder: Path) -> list[tuple[int, Path]]:
    """Return the steps and folders of all checkpoints in `folder`, the highest step first."""
    try:
        entries = list(folder.iterdir()) if folder.is_dir() else []
    except OSError as error:
        raise CheckpointError(f"{folder} cannot be read: {error.strerror}.") from error
    found = {}
    # A replaced checkpoint counts until its successor is in place.
    for pattern in (_REPLACED_FOLDER, _STEP_FOLDER):
        for entry in entries:
            if matched := pattern.fullmatch(entry.name):
                found[int(matched[1])] = entry
    return sorted(found.items(), reverse=True)


def _step_of(name: str) -> int | None:
    matched = _STEP_FOLDER.fullmatch(name)
    return int(matched[1]) if matched else None


def _first_good(folders: Sequence[Path]) -> Path | None:
    return next((folder for folder in folders if _is_good(folder)), None)


def _is_good(folder: Path) -> bool:
    with suppress(CheckpointError):
        verify_files(folder, read_meta(folder)[2])
        return True
    return False


def _damage_error(damage: CheckpointError, older: Path | None) -> CheckpointError:
    advice = (
        f"The newest good checkpoint before it is {older.name}. Resume from it with --resume-from "
        f"{older}"
        if older
        else "There is no older good checkpoint. Restore a copy, or start a new run."
    )
    return CheckpointError(f"{damage} {advice}")


# -- writing: everything into a temporary folder, then renames -----------------------------------


def _write(
    partial: Path, step: int, files: Mapping[str, FileData], meta: Mapping[str, JSON]
) -> None:
    partial.mkdir()
    paths = [partial / name for name in files]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
    with ThreadPoolExecutor(NUM_WRITERS) as threads:
        # Other kinds of data may be read by only one thread at a time.
        is_parallel = any(isinstance(data, StagedFile | UploadedFile) for data in files.values())
        apply = threads.map if is_parallel else map
        digests = apply(digest, files.values())
        list(apply(write_synced, paths, files.values()))
        manifest = {
            name: FileEntry(bytes=len(data), sha256=sha256)
            for (name, data), sha256 in zip(files.items(), digests, strict=True)
        }
    write_synced(partial / META_FILE, encode_meta(step, manifest, meta))
    for inner in {parent for name in (*files, META_FILE) for parent in PurePosixPath(name).parents}:
        sync_folder(partial / inner)


def _commit(run: Path, step: int) -> None:
    """Rename the written folder and point `latest` to it. On failure, undo the renames."""
    folder = run / "checkpoints"
    partial = folder / f".step-{step}.partial"
    final = folder / f"step-{step}"
    pointer = folder / ".latest.partial"
    write_synced(pointer, f"{final.name}\n".encode())  # before the renames, which need no space
    if final.exists():
        replace_file(final, folder / f".step-{step}.replaced")
    replace_file(partial, final)
    try:
        sync_folder(folder)
        replace_file(pointer, run / "latest")
        sync_folder(run)
    except OSError:
        replace_file(final, partial)
        raise


def write_synced(path: Path, data: FileData) -> None:
    """Write a file, or link a staged one, and wait until it is on the disk."""
    if not _link(data, path):
        write_blocks(path, blocks_of(data))
    with path.open("r+b") as file:
        os.fsync(file.fileno())


def _link(data: FileData, path: Path) -> bool:
    """Link a staged file unless another checkpoint has it, since damage would then affect both."""
    staged = data.draft.finish() if isinstance(data, UploadedFile) and data.draft else data
    with suppress(OSError):  # Some file systems have no hard links.
        if isinstance(staged, StagedFile) and staged.path.stat().st_nlink == 1:
            os.link(staged.path, path)
            return True
    return False


def _clean_up(folder: Path) -> OSError | None:
    """Remove temporary entries, and restore a replaced checkpoint that has no successor.

    The first error is returned and not raised, because it must not prevent new checkpoints.
    """
    errors = []
    for entry in list(folder.glob(".*")):
        matched = _TEMPORARY_ENTRY.fullmatch(entry.name)
        if matched is None:
            continue
        name, kind = matched.groups()
        try:
            if kind == "replaced" and not (folder / name).exists():
                replace_file(entry, folder / name)
            elif kind != "partial" and _has_unique_content(entry, folder / name, kind):
                entry.rename(free_path(folder / f"{name}-kept"))
            elif entry.is_dir() and not entry.is_symlink():
                shutil.rmtree(entry)
            else:
                entry.unlink()
        except OSError as error:
            errors.append(error)
    return errors[0] if errors else None


def _has_unique_content(entry: Path, successor: Path, kind: str) -> bool:
    """Return whether a checkpoint holds user files or weights that its successor lacks.

    A run reaches the same step twice if it resumes from an earlier checkpoint.
    """
    if entry.is_symlink() or not entry.is_dir():
        return False
    try:
        manifest = read_meta(entry)[2]
        later = read_meta(successor)[2] if kind == "replaced" else manifest
    except CheckpointError:
        return False  # damaged
    paths = (path for path in entry.rglob("*") if path.is_symlink() or not path.is_dir())
    files = {path.relative_to(entry).as_posix() for path in paths}
    has_user_files = bool(files - {*manifest, META_FILE})
    return has_user_files or _weights_of(manifest) != _weights_of(later)


def _weights_of(manifest: Mapping[str, Any]) -> dict[str, Any]:
    return {name: entry for name, entry in manifest.items() if not name.startswith("state/")}


def free_path(path: Path, suffix: str = "") -> Path:
    """Return `path` with a suffix, and if that exists, with the first free number before it.

    >>> free_path(Path("no/such/file"))
    PosixPath('no/such/file')
    """
    endings = chain([""], (f"-{number}" for number in count(2)))
    paths = (path.with_name(f"{path.name}{ending}{suffix}") for ending in endings)
    return next(each for each in paths if not os.path.lexists(each))


def _prune(folder: Path, step: int, keep: int) -> None:
    """Remove all but `keep` checkpoints, starting with abandoned ones of later steps."""
    steps = [number for number, _ in _by_step(folder)]
    by_worth = sorted(steps, key=lambda number: (number > step, -number))
    try:
        for number in by_worth[keep:]:  # renamed first, so that none is ever half deleted
            replace_file(folder / f"step-{number}", folder / f".step-{number}.pruned")
        if error := _clean_up(folder):
            raise error
    except OSError as error:
        raise CheckpointError(
            f"The checkpoint of step {step} was written, but older ones could not be removed: "
            f"{error.strerror or error}. Remove them from {folder}."
        ) from error


def _write_error(run: Path, step: int, num_bytes: int, error: OSError) -> CheckpointError:
    last_good = newest_checkpoint(run)
    folder = run / "checkpoints"
    fallback = (
        f"The last good one is {last_good.name}." if last_good else "There is no earlier good one."
    )
    advice = (
        f"Free {num_bytes:,} bytes on the disk of {folder}."
        if error.errno in (errno.ENOSPC, errno.EDQUOT)
        else f"Check the disk and the permissions of {folder}."
    )
    return CheckpointError(
        f"The checkpoint of step {step} could not be written: {error.strerror or error}. "
        f"{fallback} {advice}"
    )

"""Writes checkpoints completely or not at all, and verifies every byte when reading them.

    runs/<name>/latest                             the name of the latest checkpoint: step-N
    runs/<name>/checkpoints/step-N/meta.json       size and SHA-256 of every file
                                  /model.safetensors
                                  /state/<member>.safetensors

Names that start with a dot are temporary. Nothing here imports torch: files are bytes.
"""

from __future__ import annotations

import errno
import os
import re
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import count, zip_longest
from pathlib import Path, PurePosixPath
from typing import Any, cast

from coterie.errors import CheckpointError
from coterie.machine.atomic_file import sync_folder
from coterie.runs.file_data import FileData, blocks_of
from coterie.runs.manifest import (
    JSON,
    META_FILE,
    encode_meta,
    read_meta,
    verified_files,
    verify_files,
)
from coterie.types import Layout

_STEP_FOLDER = re.compile(r"step-(\d+)")
_REPLACED_FOLDER = re.compile(r"\.step-(\d+)\.replaced")
_TEMPORARY_ENTRY = re.compile(r"\.(step-\d+|latest)\.(partial|replaced|pruned)")


@dataclass(frozen=True)
class LoadedCheckpoint:
    """The verified content of a checkpoint."""

    folder: Path
    step: int
    meta: Mapping[str, JSON]
    files: Mapping[str, bytes]


def save(
    run: Path, step: int, files: Mapping[str, FileData], meta: Mapping[str, JSON], keep: int = 3
) -> Path:
    """Write the checkpoint of a step, point `latest` to it, and remove old ones; its folder.

    File names are relative, such as `state/laptop.safetensors`. A checkpoint of the same step is
    replaced. Only one process may write a run. If the disk fails, CheckpointError is raised and all
    earlier checkpoints are kept.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as run:
    ...     written = save(Path(run), 20, {"model.safetensors": b"weights"}, {"loss": 0.5})
    ...     print(written.name, load(Path(run)).meta)
    step-20 {'loss': 0.5}
    """
    if step < 0 or keep < 1:
        raise CheckpointError(
            f"expected a step of at least 0 and at least 1 checkpoint to keep, "
            f"found step {step} and keep {keep}; correct them"
        )
    contents = {**files, META_FILE: encode_meta(step, files, meta)}
    folder = run / "checkpoints"
    try:
        folder.mkdir(parents=True, exist_ok=True)
        _clean_up(folder)
        _write(folder / f".step-{step}.partial", contents)
        _commit(run, step)
    except OSError as error:
        with suppress(OSError):
            _clean_up(folder)
        raise _write_error(run, step, sum(map(len, contents.values())), error) from error
    _prune(folder, step, keep)
    return folder / f"step-{step}"


def load(path: Path) -> LoadedCheckpoint:
    """The content of a checkpoint folder, or of the latest checkpoint in a run folder.

    Raises CheckpointError if it is damaged, with the newest good one before it.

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


def load_resumable(path: Path) -> tuple[LoadedCheckpoint, str]:
    """The checkpoint to resume from, and a warning if a later one is damaged.

    Of a run folder that is the newest good checkpoint; a checkpoint folder is loaded or refused.
    """
    folder, *older = _candidates(path.absolute())
    try:
        return _load(folder), ""
    except CheckpointError as damage:
        good = _first_good(older)
        if folder == path.absolute() or good is None:
            raise _damage_error(damage, good) from damage
        return _load(good), f"{damage}; resuming from {good.name}, the newest good checkpoint"


def newest_checkpoint(run: Path) -> Path | None:
    """The checkpoint from which `load_resumable` would resume a run; None if there is none.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as run:
    ...     written = save(Path(run), 20, {"model.safetensors": b"weights"}, {})
    ...     newest_checkpoint(Path(run)) == written, newest_checkpoint(Path(run, "other"))
    (True, None)
    """
    return _first_good(run_checkpoints(run))


def describe_layout(layout: Layout) -> dict[str, JSON]:
    """A layout as JSON, for `meta["layout"]`.

    >>> describe_layout(Layout(("head.bias",), ((4,),)))
    {'names': ['head.bias'], 'shapes': [[4]]}
    """
    return {"names": list(layout.names), "shapes": [list(shape) for shape in layout.shapes]}


def check_layout(expected: Layout, meta: Mapping[str, JSON]) -> None:
    """Raise CheckpointError for the checkpoint of another model, with the first difference.

    >>> layout = Layout(("head.bias",), ((4,),))
    >>> check_layout(layout, {"layout": describe_layout(layout)})
    >>> check_layout(layout, {"layout": {"names": ["head.bias"], "shapes": [[5]]}})
    Traceback (most recent call last):
    coterie.errors.CheckpointError: expected parameter 1 to be head.bias (4), found head.bias (5); \
this is a checkpoint of another model: resume with the model that wrote it, or start a new run
    """
    layout = meta.get("layout")
    if not isinstance(layout, Mapping) or not layout.keys() >= {"names", "shapes"}:
        raise CheckpointError(
            f"expected a checkpoint that describes its model's layout, found {layout!r}; "
            "resume from one that this run wrote"
        )
    pairs = zip_longest(
        _describe_parameters(describe_layout(expected)),
        _describe_parameters(layout),
        fillvalue="none",
    )
    for position, (wanted, found) in enumerate(pairs, start=1):
        if wanted != found:
            raise CheckpointError(
                f"expected parameter {position} to be {wanted}, found {found}; this is a "
                "checkpoint of another model: resume with the model that wrote it, or start a new "
                "run"
            )


def _describe_parameters(layout: Mapping[str, JSON]) -> list[str]:
    """Each parameter as text, such as `head.weight (10 x 64)`."""
    names = cast("Sequence[str]", layout["names"])
    shapes = cast("Sequence[Sequence[int]]", layout["shapes"])
    return [
        f"{name} ({' x '.join(map(str, shape)) or 'a scalar'})"
        for name, shape in zip(names, shapes, strict=True)
    ]


# -- finding and reading -------------------------------------------------------------------------


def _load(folder: Path) -> LoadedCheckpoint:
    step, meta, manifest = read_meta(folder)
    return LoadedCheckpoint(folder, step, meta, dict(verified_files(folder, manifest)))


def _candidates(path: Path) -> list[Path]:
    """The checkpoint that a run folder or a checkpoint folder stands for, then older ones."""
    if _STEP_FOLDER.fullmatch(path.name) or (path / META_FILE).exists():
        step = _step_of(path.name)
        others = _by_step(path.parent)
        return [path, *(folder for number, folder in others if step is None or number < step)]
    if checkpoints := run_checkpoints(path):
        return checkpoints
    raise CheckpointError(
        f"expected a run or a checkpoint folder, found no checkpoint in {path}; "
        "give --resume-from the folder of a run that has written one"
    )


def run_checkpoints(run: Path) -> list[Path]:
    """A run's checkpoints, the latest first, good or not.

    Later steps than that of `latest` were abandoned when the run resumed from an earlier one.
    """
    by_step = _by_step(run / "checkpoints")
    latest = None
    with suppress(OSError):
        latest = _step_of((run / "latest").read_text(errors="replace").strip())
    until_latest = [folder for step, folder in by_step if latest is None or step <= latest]
    return until_latest or [folder for _, folder in by_step]


def _by_step(folder: Path) -> list[tuple[int, Path]]:
    """Steps and folders of the checkpoints in `folder`, the highest first, good or not."""
    try:
        entries = list(folder.iterdir()) if folder.is_dir() else []
    except OSError as error:
        raise CheckpointError(f"{folder} cannot be read: {error.strerror}") from error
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
        f"the newest good one before it is {older.name}: resume from it with --resume-from {older}"
        if older
        else "there is no older good one: restore a copy, or start a new run"
    )
    return CheckpointError(f"{damage}; {advice}")


# -- writing: everything into a temporary folder, then renames -----------------------------------


def _write(partial: Path, contents: Mapping[str, FileData]) -> None:
    partial.mkdir()
    for name, data in contents.items():
        file = partial / name
        file.parent.mkdir(parents=True, exist_ok=True)
        write_synced(file, data)
    for inner in {parent for name in contents for parent in PurePosixPath(name).parents}:
        sync_folder(partial / inner)


def _commit(run: Path, step: int) -> None:
    """Rename the written folder, then point to it; undo the renames if that fails."""
    folder = run / "checkpoints"
    partial, final = folder / f".step-{step}.partial", folder / f"step-{step}"
    pointer = folder / ".latest.partial"
    write_synced(pointer, f"{final.name}\n".encode())  # before the renames, which need no space
    if final.exists():
        os.replace(final, folder / f".step-{step}.replaced")
    os.replace(partial, final)
    try:
        sync_folder(folder)
        os.replace(pointer, run / "latest")
        sync_folder(run)
    except OSError:
        os.replace(final, partial)
        raise


def write_synced(path: Path, data: FileData) -> None:
    """Write a file, and wait until it is on the disk."""
    with path.open("wb") as file:
        for block in blocks_of(data):
            file.write(block)
        file.flush()
        os.fsync(file.fileno())


def _clean_up(folder: Path) -> OSError | None:
    """Remove temporary entries, and restore a replaced checkpoint that has no successor.

    Returns the first error: what cannot be removed must not prevent new checkpoints.
    """
    errors = []
    for entry in list(folder.glob(".*")):
        matched = _TEMPORARY_ENTRY.fullmatch(entry.name)
        if matched is None:
            continue
        name, kind = matched.groups()
        try:
            if kind == "replaced" and not (folder / name).exists():
                os.replace(entry, folder / name)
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
    """Whether a checkpoint to remove has files of the user, or other weights than its successor.

    A step is reached twice where a run resumed from before it.
    """
    if entry.is_symlink() or not entry.is_dir():
        return False
    try:
        manifest = read_meta(entry)[2]
        later = read_meta(successor)[2] if kind == "replaced" else manifest
    except CheckpointError:
        return False  # damaged
    files = {path.relative_to(entry).as_posix() for path in _files_in(entry)}
    has_user_files = bool(files - {*manifest, META_FILE})
    return has_user_files or _weights_of(manifest) != _weights_of(later)


def _files_in(folder: Path) -> Iterator[Path]:
    return (path for path in folder.rglob("*") if path.is_symlink() or not path.is_dir())


def _weights_of(manifest: Mapping[str, Any]) -> dict[str, Any]:
    return {name: entry for name, entry in manifest.items() if not name.startswith("state/")}


def free_path(path: Path) -> Path:
    """This path, or if it exists, the first free one with a number after it.

    >>> free_path(Path("no/such/file"))
    PosixPath('no/such/file')
    """
    numbered = (path.with_name(f"{path.name}-{number}") for number in count(2))
    return (
        path if not os.path.lexists(path) else next(p for p in numbered if not os.path.lexists(p))
    )


def _prune(folder: Path, step: int, keep: int) -> None:
    """Remove all but `keep` checkpoints, first those of later steps, which were abandoned."""
    steps = [number for number, _ in _by_step(folder)]
    by_worth = sorted(steps, key=lambda number: (number > step, -number))
    try:
        for number in by_worth[keep:]:  # renamed first, so that none is ever half deleted
            os.replace(folder / f"step-{number}", folder / f".step-{number}.pruned")
        if error := _clean_up(folder):
            raise error
    except OSError as error:
        raise CheckpointError(
            f"checkpoint of step {step} is written, but older ones could not be removed: "
            f"{error.strerror or error}; remove them from {folder}"
        ) from error


def _write_error(run: Path, step: int, num_bytes: int, error: OSError) -> CheckpointError:
    last_good, folder = newest_checkpoint(run), run / "checkpoints"
    fallback = (
        f"the last good one is {last_good.name}" if last_good else "there is no earlier good one"
    )
    advice = (
        f"free {num_bytes:,} bytes on the disk of {folder}"
        if error.errno in (errno.ENOSPC, errno.EDQUOT)
        else f"check the disk and the permissions of {folder}"
    )
    return CheckpointError(
        f"checkpoint of step {step} could not be written: {error.strerror or error}; "
        f"{fallback}; {advice}"
    )

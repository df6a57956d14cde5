"""Finds the images in a folder, without the files that operating systems and archivers add."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from coterie.errors import JobError, quoted
from coterie.runs.event_text import join_some

IMAGES = (".png", ".jpg", ".jpeg", ".jfif", ".bmp", ".gif", ".tif", ".tiff", ".webp")
_SYSTEM_NAMES = {"__macosx", "thumbs.db", "desktop.ini", "@eadir", "$recycle.bin", "icon\r"}


def list_images(folder: Path, recursive: bool) -> tuple[list[Path], list[str]]:
    """Return the images in order of their paths, and a warning about anything else."""
    try:
        entries = sorted(_entries(folder, recursive, frozenset()))
    except OSError as error:
        raise JobError(f"Cannot read the folder {folder}: {quoted(error)}. Check it.") from None
    is_image = {path: path.suffix.lower() in IMAGES and not path.is_dir() for path in entries}
    images = [path for path in entries if is_image[path]]
    others = [str(path.relative_to(folder)) for path in entries if not is_image[path]]
    if not images:
        found = f", only {join_some(others, ', ')}" if others else ""
        raise JobError(
            f"The folder {folder} has no images{found}. Name a folder that holds files ending in "
            f"{', '.join(IMAGES)}."
        )
    note = f"Skipped because only image files are read: {join_some(others, ', ')}."
    return images, [note] if others else []


def _entries(folder: Path, recursive: bool, parents: frozenset[Path]) -> Iterator[Path]:
    if (real := folder.resolve()) in parents:  # a link that leads back up
        return
    for path in folder.iterdir():
        if path.name.startswith(".") or path.name.lower() in _SYSTEM_NAMES:
            continue
        if recursive and path.is_dir():
            yield from _entries(path, recursive, parents | {real})
        else:
            yield path

"""Keeps what is derived from a file from the users who cannot read that file.

On Windows, a file has the permissions of its folder, which Coterie leaves alone.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

# Such files are private even in a folder that the user shares, because their writers make them so.
UNTELLING_SUFFIXES = (".key", ".safetensors")


def denied_bits(inputs: Iterable[Path], output: Path) -> int:
    """Return the permissions that an output must lack, in order to be as private as its inputs."""
    if os.name == "nt":
        return 0
    own_folders = Path(os.path.realpath(output)).parents
    folder = next(each for each in own_folders if os.path.exists(each)).stat()
    group = folder.st_gid if folder.st_mode & stat.S_ISGID else os.getegid()
    bits = 0
    for given in inputs:
        path = Path(os.path.realpath(_first_file(given)))
        # A folder above both protects the output as well.
        guards = (path, *(each for each in path.parents if each not in own_folders))
        for guard in guards if os.path.isfile(path) or os.path.isdir(path) else ():
            status = guard.stat()
            needed = stat.S_IXOTH if stat.S_ISDIR(status.st_mode) else stat.S_IROTH
            if not status.st_mode & needed:
                is_shared = status.st_mode & needed << 3 and status.st_gid == group
                bits |= stat.S_IRWXO if is_shared else stat.S_IRWXO | stat.S_IRWXG
    return bits


def restrict(output: Path, inputs: Iterable[Path]) -> None:
    """Make an existing file or folder as private as its inputs."""
    _remove_bits(output, denied_bits(inputs, output))


@contextmanager
def as_private_as(inputs: Iterable[Path], output: Path | None) -> Iterator[None]:
    """Keep an output, and all that this process creates within the block, as private as inputs."""
    if output is None or not (bits := denied_bits(inputs, output)):
        yield
        return
    _remove_bits(output, bits)
    before = os.umask(0o077)
    os.umask(before | bits)
    try:
        yield
    finally:
        os.umask(before)


def _remove_bits(path: Path, bits: int) -> None:
    # Only the owner may change permissions, and some file systems have none.
    with suppress(FileNotFoundError, PermissionError):
        mode = path.stat().st_mode
        if mode & bits and (stat.S_ISREG(mode) or stat.S_ISDIR(mode)):
            path.chmod(stat.S_IMODE(mode) & ~bits)


def _first_file(path: Path) -> Path:
    """Return a file that stands for a folder's content, which may be millions of images."""
    for folder, subfolders, names in os.walk(path):
        subfolders[:] = sorted(each for each in subfolders if not each.startswith("."))
        if data := [
            n for n in names if not n.startswith(".") and not n.endswith(UNTELLING_SUFFIXES)
        ]:
            return Path(folder, min(data))
    return path

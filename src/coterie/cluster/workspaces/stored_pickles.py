"""Replaces strings in a file of `torch.save`, without loading the file or running any of its code.

Lightning stores the absolute path of its checkpoints in each of them, and forgets its best score
if it resumes in another folder.
"""

from __future__ import annotations

import pickletools
import shutil
import struct
import zipfile
from collections.abc import Callable
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from coterie.cluster.workspaces.compressed import UNREADABLE

PICKLE_NAME = "data.pkl"
ALIGNMENT_BYTES = 64  # of the tensors, which `torch.load` can map into memory
HEADER_BYTES = 30
ZIP64_BYTES = 20
PADDING = struct.Struct("<2sH")  # an extra field of a member's header
LENGTH_BYTES = {"SHORT_BINUNICODE": 1, "BINUNICODE": 4}  # after the opcode of a string


def read_pickle(path: Path) -> bytes:
    """Return the pickle in a file of `torch.save`, or b"" for any other file."""
    with suppress(*UNREADABLE), zipfile.ZipFile(path) as archive:
        first, *_ = members = archive.infolist()
        is_plain = all(each.compress_type == zipfile.ZIP_STORED for each in members)
        if is_plain and first.filename.partition("/")[2] == PICKLE_NAME and not first.header_offset:
            return archive.read(first)
    return b""


def rewrite_checkpoint(source: Path, target: Path, replace: Callable[[bytes], bytes]) -> bool:
    """Copy a file of `torch.save` with replaced strings, and return whether it was readable."""
    with suppress(*UNREADABLE):
        pickled = replace_strings(read_pickle(source), replace)
        with (
            zipfile.ZipFile(source) as old,
            target.open("wb") as file,
            zipfile.ZipFile(file, "w") as new,
        ):
            first, *others = old.infolist()
            new.writestr(_aligned(first.filename, len(pickled), 0), pickled)
            for each in others:
                member = _aligned(each.filename, each.file_size, file.tell())
                with old.open(each) as content, new.open(member, "w") as copy:
                    shutil.copyfileobj(content, copy)
        return True
    return False


def replace_strings(pickled: bytes, replace: Callable[[bytes], bytes]) -> bytes:
    """Pass each string of a pickle through a function.

    >>> import pickle
    >>> pickle.loads(replace_strings(pickle.dumps({"path": [b"a", "a"]}), bytes.upper))
    {'PATH': [b'a', 'A']}
    """
    starts = [(opcode.name, start or 0) for opcode, _, start in pickletools.genops(pickled)]
    parts = []
    for (name, start), (_, end) in pairwise([*starts, ("", len(pickled))]):
        if name in LENGTH_BYTES:
            text = replace(pickled[start + 1 + LENGTH_BYTES[name] : end])
            parts += [b"X", len(text).to_bytes(4, "little"), text]
        elif name != "FRAME":  # Frames are optional, and state their length.
            parts.append(pickled[start:end])
    return b"".join(parts)


def _aligned(name: str, num_bytes: int, offset_bytes: int) -> zipfile.ZipInfo:
    member = zipfile.ZipInfo(name)
    member.file_size = num_bytes
    start_bytes = offset_bytes + HEADER_BYTES + len(name.encode()) + PADDING.size
    if 1.05 * num_bytes > zipfile.ZIP64_LIMIT:  # `zipfile` then adds a field with the sizes.
        start_bytes += ZIP64_BYTES
    num_padded = -start_bytes % ALIGNMENT_BYTES
    member.extra = PADDING.pack(b"FB", num_padded) + bytes(num_padded)
    return member

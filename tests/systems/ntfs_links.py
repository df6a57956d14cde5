"""Gives Python under Wine the links of an NTFS drive without Developer Mode.

Wine reports success for `os.symlink` and `mklink /J`, but creates nothing. This module refuses
symbolic links, and lets those of Linux stand for junctions. Each interpreter imports it first.
"""

import ctypes
import errno
import os
import stat
import subprocess
import sys
import types

# Junctions exist only on the tests' own drives, because Wine may follow one to delete its content.
DRIVES = ("D:", "E:")
DEVICES = f"{os.environ.get('WINEPREFIX')}/dosdevices/"
UNLINK, SYMLINK, READLINK = 87, 88, 89  # the numbers of Linux's system calls
# This x86 code moves four arguments from Windows' registers to those of Linux, and calls Linux.
SYSTEM_CALL = bytes.fromhex("57 56 4889c8 4889d7 4c89c6 4c89ca 0f05 5e 5f c3")
plain = types.SimpleNamespace(**vars(os), run=subprocess.run)


def load_system_call():
    allocate = ctypes.WinDLL("kernel32").VirtualAlloc
    allocate.restype = ctypes.c_void_p
    address = allocate(None, len(SYSTEM_CALL), 0x3000, 0x40)  # committed and executable
    ctypes.memmove(address, SYSTEM_CALL, len(SYSTEM_CALL))
    number, text = ctypes.c_int64, ctypes.c_char_p
    return ctypes.CFUNCTYPE(number, number, text, text, number)(address)


def drive_of(path):
    return os.path.abspath(os.fsdecode(path)).removeprefix("\\\\?\\")[:2].upper()


def linux_path(path):
    """Return where Linux finds a path of the tests' drives, or None for any other path."""
    if isinstance(path, int) or drive_of(path) not in DRIVES:
        return None
    rest = os.path.abspath(os.fsdecode(path)).partition(":")[2].replace("\\", "/")
    return os.fsencode(f"{DEVICES}{drive_of(path).lower()}{rest}")


def junction_target(path):
    if (own := linux_path(path)) is None:
        return None
    buffer = ctypes.create_string_buffer(4096)
    if call_linux(READLINK, own, buffer, len(buffer)) < 0:
        return None
    target = os.fsdecode(buffer.value).removeprefix(DEVICES)
    return f"\\\\?\\{target[0].upper()}{target[1:]}".replace("/", "\\")


def run(command, *arguments, **options):
    if "mklink /J" not in str(command):
        return plain.run(command, *arguments, **options)
    folder, link = (linux_path(options["env"][f"COTERIE_{each}"]) for each in ("FOLDER", "LINK"))
    has_failed = not (folder and link) or call_linux(SYMLINK, folder, link, 0) < 0
    return subprocess.CompletedProcess(command, int(has_failed))


def symlink(source, target, *_, **__):
    raise OSError(errno.EINVAL, "A required privilege is not held by the client", target, 1314)


def lstat(path, **options):
    if not (target := junction_target(path)):
        return plain.lstat(path, **options)
    times = dict.fromkeys(("st_atime_ns", "st_mtime_ns", "st_ctime_ns"), 0)
    kind = {
        "st_file_attributes": stat.FILE_ATTRIBUTE_DIRECTORY | stat.FILE_ATTRIBUTE_REPARSE_POINT,
        "st_reparse_tag": stat.IO_REPARSE_TAG_MOUNT_POINT,
    }
    inode = sum(os.fsencode(target))
    return os.stat_result((stat.S_IFDIR | 0o777, inode, 0, 1, 0, 0, 0, 0, 0, 0), times | kind)


def stat_path(path, *, follow_symlinks=True, **options):
    return plain.stat(path, **options) if follow_symlinks else lstat(path, **options)


def readlink(path, **options):
    return junction_target(path) or plain.readlink(path, **options)


def deleting(function):
    def delete(path, **options):
        if junction_target(path):
            call_linux(UNLINK, linux_path(path), None, 0)
        else:
            function(path, **options)

    return delete


def within_one_drive(function):
    def call(source, target, **options):
        if drive_of(source) != drive_of(target):
            raise OSError(errno.EXDEV, "The file is on a different disk drive", source, 17, target)
        function(source, target, **options)

    return call


class Junction(os.PathLike):
    """A junction as `os.scandir` lists it."""

    def __init__(self, entry):
        self._entry = entry

    def __getattr__(self, name):
        return getattr(self._entry, name)

    def __fspath__(self):
        return self._entry.path

    def is_junction(self):
        return True

    def stat(self, *, follow_symlinks=True):
        return stat_path(self._entry.path, follow_symlinks=follow_symlinks)


class Listing:
    """The result of `os.scandir`."""

    def __init__(self, path="."):
        self._entries = plain.scandir(path)
        self.close = self._entries.close

    def __iter__(self):
        return self

    def __next__(self):
        entry = next(self._entries)
        return Junction(entry) if entry.is_dir() and junction_target(entry.path) else entry

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()


if os.name == "nt":
    call_linux = load_system_call()
    del sys.modules["_winapi"].CopyFile2  # Wine lacks it too, and `shutil` can do without.
    subprocess.run = run
    os.symlink, os.readlink, os.scandir = symlink, readlink, Listing
    os.stat, os.lstat = stat_path, lstat
    for name in ("remove", "rmdir", "unlink"):
        setattr(os, name, deleting(getattr(plain, name)))
    for name in ("link", "rename", "replace"):
        setattr(os, name, within_one_drive(getattr(plain, name)))

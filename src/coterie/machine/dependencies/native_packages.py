"""Tells which packages have native code that may use files without Python's knowledge."""

from __future__ import annotations

import os
import re
import sys
from importlib.machinery import EXTENSION_SUFFIXES
from types import ModuleType

# The native code of these packages uses files only through Python, or in functions that we wrap.
OBSERVED_PACKAGES = {
    *("torch", "numpy", "safetensors", "pydantic_core", "psutil", "yaml", "cryptography"),
    *("cffi_backend", "markupsafe", "zmq", "scipy", "chardet", "greenlet", "tornado", "zeroconf"),
    *("sklearn", "charset_normalizer", "triton", "cuda", "nvidia", "scikit_learn"),
}
# At least the reads of these packages go through Python.
OBSERVED_READERS = {
    *OBSERVED_PACKAGES,
    *("PIL", "pandas", "matplotlib", "contourpy", "kiwisolver", "fontTools", "regex", "optree"),
    *("aiohttp", "frozenlist", "multidict", "propcache", "yarl", "brotli", "google"),
}
SYSTEM_FOLDERS = ("/lib", "/usr/lib", "/System/", os.environ.get("SYSTEMROOT", "C:\\Windows"))


def may_read_unseen(module: str) -> bool:
    """Return whether a native module may read a script's files without an audit event.

    >>> [*map(may_read_unseen, ("pyarrow.lib", "numpy.random.mtrand", "_sqlite3"))]
    [True, False, False]
    """
    package = module.partition(".")[0]
    is_python = package in sys.stdlib_module_names or package.endswith("__mypyc")
    return not is_python and package.lstrip("_") not in OBSERVED_READERS


def may_library_read_unseen(path: object) -> bool:
    """Return whether a library that `ctypes` loads counts as native code that may read files.

    The system's libraries do not count, because PyTorch and Coterie load them too.

    >>> paths = "./reader.so", "/env/site-packages/numpy.libs/blas.so", "libcuda.so.1", None
    >>> [*map(may_library_read_unseen, paths)]
    [True, False, False, False]
    """
    if not isinstance(path, str | bytes | os.PathLike) or not os.path.dirname(path):
        return False
    if package := re.search(r"-packages[/\\](\w+)", os.fsdecode(path)):
        return package[1] not in OBSERVED_READERS
    return not os.fsdecode(path).startswith(SYSTEM_FOLDERS)


def has_unseen_readers() -> bool:
    """Return whether this process has imported native code that may read files unobserved."""
    suffixes = tuple(EXTENSION_SUFFIXES)
    # Lazy modules import something when one of their attributes is looked up.
    modules = [vars(each) for each in [*sys.modules.values()] if type(each) is ModuleType]
    native = (each for each in modules if str(each.get("__file__")).endswith(suffixes))
    names = (getattr(each.get("__spec__"), "name", each["__name__"]) for each in native)
    return any(map(may_read_unseen, names))

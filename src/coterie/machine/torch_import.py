"""Imports torch for a process that will train, without work that training does not need."""

from __future__ import annotations

import gc
import importlib
import sys


def import_torch(*users: str) -> None:
    """Import torch and the modules in `users` quickly, unless torch is already being imported.

    Their objects live as long as the process, so they are frozen. Otherwise the garbage collector
    would
    scan them during the import, during training and for about a second at exit.
    """
    if "torch" in sys.modules or not gc.isenabled():
        return
    gc.disable()
    try:
        from coterie.machine.torch_internals import defer_compiler

        defer_compiler()
        for name in users:
            importlib.import_module(name)
        gc.freeze()
    finally:
        gc.enable()

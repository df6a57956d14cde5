"""Imports torch for a process that will train, without work that training does not need."""

from __future__ import annotations

import gc
import importlib
import sys


def import_torch(*users: str) -> None:
    """Import torch and modules that use it, unless somebody has begun to.

    Their objects last as long as the process. The collector would search them for garbage many
    times meanwhile, in pauses during training, and for a second at the exit.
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

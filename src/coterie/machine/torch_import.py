"""Imports torch for a process that will train, without the garbage collector's work."""

from __future__ import annotations

import gc
import importlib
import sys


def import_torch(with_compiler: bool = True) -> None:
    """Import torch, and the compiler that its optimizers import, unless somebody has begun to.

    Their objects last as long as the process. The collector would search them for garbage many
    times meanwhile, in pauses during training, and for a second at the exit.
    """
    if "torch" in sys.modules or not gc.isenabled():
        return
    gc.disable()
    try:
        importlib.import_module("torch._dynamo" if with_compiler else "torch")
        gc.freeze()
    finally:
        gc.enable()

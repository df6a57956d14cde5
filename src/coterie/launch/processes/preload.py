"""The process from which local agents are forked. It imports libraries, but never a user's code."""

from __future__ import annotations

import ast
import importlib
import pkgutil
import random
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import get_args

from coterie.machine.processes.fork_server import serve

AGENT_MODULES = (
    "coterie.cli",
    "coterie.launch.processes.agent_process",
    "coterie.launch.processes.joining_agent",
    "coterie.machine.limits.throttle",
    "numpy.random",
)
# PyTorch's data loaders routinely fork processes that have imported these libraries. Lightning is
# left out because its import draws random numbers.
LIBRARIES = frozenset(
    {"coterie", "torch", "torchvision", "timm", "safetensors", "einops"}
    | {"numpy", "scipy", "sklearn", "pandas", "PIL", "yaml", "tqdm", "gymnasium"}
    | {"transformers", "datasets", "accelerate", "peft", "trl"}
)


def leading_imports(source: str | bytes) -> Iterator[str]:
    """Yield what a module imports from known libraries before it does anything else.

    Any other statement or import might set a variable that later imports read.

    >>> list(leading_imports("import os, torch; from peft import LoraConfig; f(); import trl"))
    ['torch:', 'peft:LoraConfig']
    """
    for node in ast.parse(source).body:
        match node:
            case ast.Expr(value=ast.Constant()):
                continue
            case ast.Import():
                names = [(alias.name, "") for alias in node.names]
            case ast.ImportFrom(module=str(module), level=0):
                names = [(module, alias.name.strip("*")) for alias in node.names]
            case _:
                return
        for module, name in names:
            if (package := module.partition(".")[0]) in LIBRARIES:
                yield f"{module}:{name}"
            elif package not in sys.stdlib_module_names:
                return


def preload(workload: str, source: Path | str, *overrides: str) -> str:
    """Import what the agents need, and return why they must not be forked, or ""."""
    from coterie.config.job import load_job
    from coterie.config.task_specs import AnySpec
    from coterie.launch.start.early_imports import import_workload, workload_of
    from coterie.machine.compute.devices import may_use_gpu
    from coterie.machine.dependencies.torch_internals import defer_compiler

    defer_compiler()
    for module in AGENT_MODULES:
        importlib.import_module(module)
    if workload != "script":  # The server may have started before the job's kind was known.
        from coterie.tasks.building.kinds import import_kinds

        import_kinds(get_args(AnySpec))
    if may_use_gpu():  # Other libraries may query the GPUs, of which each agent gets its own.
        return ""
    if workload == "job_file":
        workload, source = workload_of(load_job(Path(source), overrides))
    import_workload(workload)
    if not (path := Path(source)).is_file():
        return ""
    if workload == "script":
        from coterie.scripts.adapters.install import watch_imports

        watch_imports()
    return import_libraries(path)


def import_libraries(source: Path) -> str:
    """Import a module's leading libraries, and return why that has changed its meaning, or ""."""
    folders = {str(source.absolute().parent), str(source.resolve().parent)}
    own = {module.name for module in pkgutil.iter_modules(folders)} - sys.modules.keys()
    random_state = _random_state()
    for each in leading_imports(source.read_bytes()):
        module, _, name = each.partition(":")
        if module.partition(".")[0] in own:
            break
        __import__(module, fromlist=[name] if name else [])
    if _random_state() != random_state:  # Other agents import after they have set the job's seed.
        return "a library draws random numbers when it is imported"
    hidden = sorted(own & sys.modules.keys())
    return f"a library imports {hidden[0]}, which is also one of your modules" if hidden else ""


def _random_state() -> object:
    import numpy as np
    import torch

    return random.getstate(), repr(np.random.get_state()), torch.get_rng_state().tolist()


if __name__ == "__main__":
    serve(preload)

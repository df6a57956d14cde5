"""Installs the adapters before a script starts. Each one loads when its library is imported."""

from __future__ import annotations

import functools
import pkgutil
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType

from coterie.agents.adapters.import_hooks import after_import
from coterie.agents.adapters.patching import AdaptedScript, current_script
from coterie.agents.user_loop.api import ScriptAgent, current_agent

# Each entry names a library's module, and the function in this package that patches it.
PATCHES: tuple[tuple[str, str], ...] = ()


@contextmanager
def adapters_installed(me: ScriptAgent) -> Iterator[AdaptedScript]:
    """Connect this thread's script to `me`, through `coterie.join()` or through an adapter."""
    _watch_imports()
    script = AdaptedScript(me)
    script_token, agent_token = current_script.set(script), current_agent.set(script.join)
    try:
        yield script
    finally:
        current_agent.reset(agent_token)
        current_script.reset(script_token)


@functools.cache
def _watch_imports() -> None:
    for module, function in PATCHES:
        after_import(module, functools.partial(_patch, function))


def _patch(function: str, module: ModuleType) -> None:
    pkgutil.resolve_name(f"coterie.agents.adapters.{function}")(module)

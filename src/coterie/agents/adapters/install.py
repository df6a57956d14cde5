"""Installs the adapters before a script starts. Each one loads when its library is imported."""

from __future__ import annotations

import functools
import pkgutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType

from coterie.agents.adapters import ddp, unsupported
from coterie.agents.adapters.import_hooks import after_import
from coterie.agents.adapters.patching import AdaptedScript, current_script
from coterie.agents.adapters.script_sources import Call, reachable_calls
from coterie.agents.user_loop.api import current_agent
from coterie.agents.user_loop.group_agent import GroupAgent

# Each entry names a library's module, and the function in this package that patches it.
PATCHES: tuple[tuple[str, str], ...] = (
    ("accelerate", "accelerate:patch"),
    ("transformers.training_args", "trainer:patch_arguments"),
    ("transformers.trainer", "trainer:patch"),
    ("lightning.pytorch", "lightning:patch"),
    ("pytorch_lightning", "lightning:patch"),
)


@contextmanager
def adapters_installed(me: GroupAgent, path: Path, num_ranks: int) -> Iterator[AdaptedScript]:
    """Connect this thread's script to `me`, through `coterie.join()` or through an adapter."""
    watch_imports()
    script = AdaptedScript(me)
    script_token, agent_token = current_script.set(script), current_agent.set(script.join)
    try:
        with _guarded(script, path, reachable_calls(path), num_ranks):
            yield script
    finally:
        current_agent.reset(agent_token)
        current_script.reset(script_token)


@contextmanager
def _guarded(
    script: AdaptedScript, path: Path, calls: Sequence[Call], num_ranks: int
) -> Iterator[None]:
    if any(call.name == "coterie.join" for call in calls):  # it may train alone before that
        script.has_joined = True
        yield
    elif ddp.is_torchrun_script(calls):
        with (
            ddp.as_rank_zero(script, path, num_ranks, calls),
            unsupported.refusing_unshared_steps(script, ddp.NO_LOOP_REMEDY),
        ):
            yield
    else:
        with unsupported.refusing_unshared_steps(script, unsupported.JOIN_REMEDY):
            yield


@functools.cache
def watch_imports() -> None:
    """Patch each supported library as soon as it is imported."""
    for module, function in PATCHES:
        after_import(module, functools.partial(_patch, function))
    for module in unsupported.ENTRY_POINTS:
        after_import(module, unsupported.patch)


def _patch(function: str, module: ModuleType) -> None:
    pkgutil.resolve_name(f"coterie.agents.adapters.{function}")(module)

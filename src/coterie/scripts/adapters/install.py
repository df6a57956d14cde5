"""Installs the adapters before a script starts. Each one loads when its library is imported."""

from __future__ import annotations

import functools
import pkgutil
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from types import ModuleType

from coterie.cluster.transport.control.messages import Scores
from coterie.machine.dependencies.import_hooks import after_import
from coterie.scripts.adapters import launcher, unsupported
from coterie.scripts.adapters.keras.imports import on_torch_backend
from coterie.scripts.adapters.patching import AdaptedScript, current_script
from coterie.scripts.adapters.reported_metrics import metrics_receiver, watch_metrics
from coterie.scripts.adapters.script_sources import may_call_join
from coterie.scripts.user_loop.api import current_agent
from coterie.scripts.user_loop.group_agent import GroupAgent, ScriptContext

# Each entry names a library's module, and the function in this package that patches it.
PATCHES: tuple[tuple[str, str], ...] = (
    ("accelerate", "accelerate:patch"),
    ("transformers.training_args", "trainer:patch_arguments"),
    ("transformers.trainer", "trainer:patch"),
    ("lightning.pytorch", "lightning:patch"),
    ("pytorch_lightning", "lightning:patch"),
    ("keras", "keras.patches:patch"),
)


@contextmanager
def adapters_installed(
    me: GroupAgent, path: Path, context: ScriptContext
) -> Iterator[AdaptedScript]:
    """Connect this thread's script to `me`, through `coterie.join()` or through an adapter."""
    watch_imports()
    script = AdaptedScript(me, context)
    script.has_asked_for_rank = script.launcher == "python"
    # A script may train alone before it joins, even with a framework.
    script.has_joined = may_call_join(path)
    keeps_backend = script.has_joined or context.job.agents.in_pool
    script_token = current_script.set(script)
    agent_token = current_agent.set(script.join)
    receiver = functools.partial(_report, script) if context.job.best else None
    metrics_token = metrics_receiver.set(receiver)
    try:
        with (
            nullcontext() if keeps_backend else on_torch_backend(path, context.job.seed, me),
            launcher.watching_for_ranks(script),
            nullcontext() if script.has_joined else unsupported.refusing_unshared_steps(script),
        ):
            yield script
    finally:
        metrics_receiver.reset(metrics_token)
        current_agent.reset(agent_token)
        current_script.reset(script_token)


@functools.cache
def watch_imports() -> None:
    """Patch each supported library as soon as it is imported."""
    for module, function in PATCHES:
        after_import(module, functools.partial(_patch, function))
    for module in unsupported.ENTRY_POINTS:
        after_import(module, unsupported.patch)
    launcher.patch()
    watch_metrics()


def _report(script: AdaptedScript, metrics: dict[str, float]) -> None:
    me = script.me
    # Until a resumed script trains, it evaluates its initial weights.
    if not script.has_joined and (me.is_first if me.member else not me.is_resumed):
        number = me.member.committed_round if me.member else 0
        script.context.send(Scores(round=number, metrics=metrics, seconds=0.0))


def _patch(function: str, module: ModuleType) -> None:
    pkgutil.resolve_name(f"coterie.scripts.adapters.{function}")(module)

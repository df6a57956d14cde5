"""Runs a split language model on agents, for `serve`, `chat` and `predict`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coterie.errors import JobError
from coterie.launch.inference.settings import PlacementSettings
from coterie.monitor.error_lines import printable_lines

if TYPE_CHECKING:
    from coterie.cluster.workers.connected import OnChange
    from coterie.model_split import SplitPlan
    from coterie.serving.loading.source import Source
    from coterie.serving.replicas.invitation import Invitation
    from coterie.serving.stages.generation_keeper import GenerationKeeper

OWN_AGENTS = "stage-"
OWN_REPLICAS = "replica-"


class SplitModel:
    """A language model whose layers are on agents. It can generate within `running`.

    Args:
        source: The model.
        settings: The user's options.
        max_running: The maximum number of responses that are generated at the same time.
        use: The settings for reading inputs, such as those of `--use`.
        runs: The folder in which a draft model is looked up by name.

    Raises:
        JobError: If the model cannot be split.
    """

    def __init__(
        self,
        source: Source,
        settings: PlacementSettings,
        max_running: int,
        use: Mapping[str, Any],
        runs: Path,
    ) -> None:
        from coterie.serving.stages.generation_service import GenerationService

        if settings.model:
            raise JobError("A language model is built from its configuration. Remove --model.")
        self._source = source
        self._settings = settings
        self._service = GenerationService(source, settings.step, use, max_running, settings.context)
        self.model = self._service.model
        self.engine = self._service.engine
        self.engine.speculator.is_enabled = settings.speculation
        self.engine.speculator.model = settings.with_draft(self.model, runs).draft

    @contextmanager
    def running(
        self,
        num_local: int,
        on_change: OnChange,
        on_plan: Callable[[SplitPlan], object],
        invitation: Invitation | None = None,
        follows_run: bool = False,
    ) -> Iterator[GenerationKeeper]:
        """Start the local agents, and yield once the model can generate or waits for machines.

        With `follows_run`, the agents switch to newer weights as the run saves them.
        """
        from coterie.cluster.workers.open_workers import WorkerSettings, open_workers
        from coterie.serving.loading.in_bits import bits_warning
        from coterie.serving.loading.load import say_once
        from coterie.serving.stages.generation_keeper import SplitSettings

        source = self._source
        settings = self._settings
        say_once(bits_warning(source, settings.bits))
        workers = WorkerSettings(
            [f"{OWN_AGENTS}{index}" for index in range(num_local)],
            memory_bytes=settings.memory_bytes,
            root=Path(source.root),
            service="generate",
            device=settings.device,
            job=source.job_for_agents,
            offer={"model": source.name},
        )
        if invitation:
            workers = invitation.extend(workers)
        split = SplitSettings(
            num_stages=settings.num_stages if settings.stages else None,
            # An adapter has learned to correct weights in the precision that it was trained with.
            bits=settings.bits or getattr(source.spec, "bits", None),
            can_grow=invitation is not None,
            on_change=on_change,
            on_plan=on_plan,
            context_tokens=settings.context,
        )
        opening = partial(open_workers, workers, on_change)
        with self._service.running(opening, split, follows_run) as keeper:
            yield keeper


def print_change(name: str, state: str, reason: str) -> None:
    """Print that an agent has joined or left, except for the normal start of a local one."""
    if reason:
        _print(f"{name} {state}: {reason}")
    elif not name.startswith((OWN_REPLICAS, OWN_AGENTS)):
        _print(f"{name} {state}")


def print_plan(plan: SplitPlan) -> None:
    """Print which agents hold which layers, and why any other agent is unused."""
    _print("\n".join(plan.reasons))


def _print(text: str) -> None:
    print(printable_lines(text), file=sys.stderr, flush=True)

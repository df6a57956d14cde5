"""The command serve with a model whose layers are shared by several processes or machines."""

from __future__ import annotations

import sys
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from coterie.cli.model_options import ModelOptions, Source
from coterie.cli.option_groups import expand_options
from coterie.cli.output import DEFAULT_RUNS_FOLDER, RunsFolder, command_output
from coterie.cli.serve_replicas import invite, run_front

if TYPE_CHECKING:
    from coterie.cli.serve_options import ServeSession
    from coterie.serving import source as sources


def serve_in_stages(session: ServeSession, source: sources.Source) -> None:
    """Answer requests with one process for each stage, until this one is told to end."""
    from coterie.serving.replacing import NewerModels
    from coterie.serving.stages.outline import Outline
    from coterie.serving.stages.serve import StageService
    from coterie.serving.stages.serve_pipelines import StageSettings
    from coterie.serving.stages.weights import MappedWeights

    options, invitation = session.options, invite(session, source)
    named = replace(source, name=options.name or source.name)
    outline = Outline.open(named, options.model, options.use_keys)
    outline.check_stages(options.num_stages or 1)
    num_own = options.replicas * (1 if options.listen else options.num_stages or 1)
    names = [f"stage-{index}" for index in range(num_own)]
    settings = StageSettings(outline, options.num_stages, names, bool(invitation), options.limits)
    command = [sys.executable, "-m", "coterie.cli", "stage", session.source]
    command += [f"--runs={session.runs}", f"--model={options.model}", f"--device={options.device}"]
    newer = NewerModels(
        partial(source.newest_version, options.step),
        partial(MappedWeights.open, source, options.step, outline.model.module),
    )
    service = StageService(command, settings, newer, session.report, session.tell, invitation)
    run_front(session, named.name, service.open)


@expand_options(ModelOptions)
def stage(
    source: Source,
    name: Annotated[str, typer.Argument()],
    options: ModelOptions,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
) -> None:
    """Compute some layers for the server that has started this process."""
    with command_output(as_json=False):
        import asyncio

        from coterie.serving import source as sources
        from coterie.serving.replicas.replica import read_parent
        from coterie.serving.stages.outline import build_untrained
        from coterie.serving.stages.stage import StageWorker
        from coterie.transport.data.calls import CallAnswerer

        build = partial(build_untrained, sources.Source.find(source, runs), options.model)
        worker = StageWorker(build, options.device)
        asyncio.run(CallAnswerer(*read_parent(), name).run(worker.answer))

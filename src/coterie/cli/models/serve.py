"""The `serve` command, and the hidden commands that start its replicas and stages."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    contextmanager,
    nullcontext,
)
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from coterie.cli.deployment.containers import wait_until
from coterie.cli.models.model_options import ModelOptions, Source, Sources
from coterie.cli.models.serve_options import ServeOptions, ServeSession
from coterie.cli.models.serve_split import serve_on_agents
from coterie.cli.option_groups import expand_options
from coterie.cli.output import DEFAULT_RUNS_FOLDER, AsJson, RunsFolder, command_output
from coterie.config.support import unsupported
from coterie.errors import JobError
from coterie.launch.display.screens import open_dashboard
from coterie.launch.inference.on_agents import OWN_AGENTS, OWN_REPLICAS
from coterie.launch.inference.placement import Placement
from coterie.launch.inference.settings import DRAFT_NEEDS_LANGUAGE_MODEL
from coterie.machine.compute.devices import announce_device, find_devices
from coterie.machine.host.keep_awake import has_requests, keep_awake
from coterie.machine.processes.python_command import (
    allow_imports_from_working_folder,
    module_command,
)
from coterie.runs.folder.find_run import is_run

if TYPE_CHECKING:
    from coterie.serving.http.access import Access
    from coterie.serving.http.app import ServingApp
    from coterie.serving.loading import source as sources
    from coterie.serving.models.model import ServedModel
    from coterie.serving.replicas.invitation import Invitation
    from coterie.serving.replicas.pool import ReplicaPool

PACKAGES = ("httptools", "orjson", "prometheus_client", "uvicorn")


REPLICA_OPTIONS = (
    "name",
    "step",
    "model",
    "device",
    "draft",
    "max_batch",
    "max_body_mb",
    "max_wait_s",
    "context",
    "replicas",
)


@expand_options(ServeOptions)
def serve(
    source: Sources,
    options: ServeOptions,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
) -> None:
    """Serve a trained model over HTTP.

    The server switches to newer weights as the run saves them. Stop it with Ctrl-C or SIGTERM. A
    language model gets an OpenAI-compatible API and a chat page. Several LoRA adapters share one
    copy of their base model, and each request chooses an adapter by its name.

        coterie serve digits
        coterie serve digits --host 0.0.0.0 --token-file digits.token
        coterie serve support sales
        coterie serve big --agents 3 --memory 2GB
    """
    with command_output(as_json) as write_output:
        if options.invite and not options.listen:  # The HTTP API keeps its own --host.
            options = replace(options, listen="*:0")
        check_serve_options(options, len(source))
        from coterie.serving.http.access import Access
        from coterie.serving.http.endpoint import Endpoint
        from coterie.serving.http.server import serving_health_checks
        from coterie.serving.loading import source as sources
        from coterie.serving.models.model import joined
        from coterie.serving.serving_log import ServingLog

        access = Access.choose(options.host, options.token_file, options.allow_origin or ())
        endpoint = Endpoint.open(options.host, options.port, options.tls_cert, options.tls_key)
        if options.grpc_port is not None:
            endpoint = endpoint.with_grpc(options.grpc_port)
        with serving_health_checks(endpoint) if options.wait else nullcontext():
            for each in source if options.wait else ():
                wait_until(partial(_has_weights, each, options.step, runs), f"weights in {each}")
            found = sources.find_sources(source, runs)
            names = [options.name or each.name for each in found]
            given = source
            source = [_pinned(*pair, len(found)) for pair in zip(given, found, strict=True)]
            if len(found) == 1 and source != given:
                options = replace(options, name=names[0])
            with (
                open_dashboard(options.dashboard, write_output) as show_run,
                ServingLog.open(runs, joined(names), options.log_to) as log,
            ):
                if log.folder:
                    show_run(log.folder)
                if sys.argv[1:2] == ["serve"] and not options.log_to:
                    log.record_arguments(sys.argv[2:])
                session = ServeSession(
                    source, names, runs, options, access, endpoint, log, write_output
                )
                _serve(session, _with_code(found[0], options))


def _pinned(given: str, found: sources.Source, num_sources: int) -> str:
    """Return a run's path, so that neither a replica nor a reload takes a newer run of its job."""
    keeps_name = num_sources == 1 or found.path.name == found.name
    if not (found.is_run and keeps_name):
        return given
    return "/".join(filter(None, [found.path.as_posix(), found.learner]))


def _with_code(source: sources.Source, options: ServeOptions) -> sources.Source:
    """Return the source with the copy of its job's code that `--code-root` names."""
    if options.code_root is None or source.job is None:
        return source
    if not options.code_root.is_dir():
        raise JobError(
            f"The copy of the code in {options.code_root} is gone. Submit the job again."
        )
    root = str(options.code_root.absolute())
    return replace(source, job=source.job.model_copy(update={"root": root}))


def check_serve_options(options: ServeOptions, num_sources: int) -> None:
    from coterie.config.installed import require_package

    options.check()
    if num_sources > 1:
        options.check_several()
    for package in PACKAGES:
        require_package(package, "coterie serve")
    for package in ("grpc", "google.protobuf") if options.grpc_port is not None else ():
        require_package(package, "--grpc-port")


def _has_weights(source: str, step: str, runs: Path) -> bool:
    from coterie.data.pretrained.gguf_files import UnusableFileError
    from coterie.serving.loading import source as sources

    try:
        found = sources.Source.find(source, runs)
    except JobError as error:
        if is_run(source, runs) or isinstance(error, UnusableFileError):  # Waiting cannot help.
            raise
        return False
    return bool(found.newest_version(step))


@keep_awake(has_requests)
def _serve(session: ServeSession, source: sources.Source) -> None:
    options = session.options
    placement = options.place(source, len(session.sources))
    check_route(options, placement, source.name)
    announce_device(options.device, placement.num_local)
    with _inviting(session, source) as invitation:
        if options.engine == "ray":
            from coterie.cli.models.serve_ray import serve_on_ray

            serve_on_ray(session, source)
        elif placement.route == "split":
            serve_on_agents(session, source, placement.num_local, invitation)
        elif placement.route == "traced":
            serve_in_stages(session, source, placement.num_local, invitation)
        elif placement.num_local > 1 or invitation or _needs_own_process(options.device):
            serve_with_replicas(session, source, invitation)
        else:
            _serve_alone(session)


def check_route(options: ServeOptions, placement: Placement, name: str) -> None:
    """Raise JobError for options that the model's route cannot apply."""
    from coterie.serving.models.model import NO_CONTEXT

    if placement.route == "traced" and options.draft:
        raise JobError(DRAFT_NEEDS_LANGUAGE_MODEL.format(name))
    if placement.route == "traced" and options.context:
        raise JobError(NO_CONTEXT.format(name))
    if placement.route == "whole" and options.listen and options.use:
        raise JobError(unsupported("serve/joining", f"--use {options.use[0]}"))
    if options.listen and options.model:
        raise JobError(unsupported("serve/joining", f"--model {options.model}"))


def _inviting(
    session: ServeSession, source: sources.Source
) -> AbstractContextManager[Invitation | None]:
    """Let other machines join, if the user has asked for that."""
    options = session.options
    if not options.listen:
        return nullcontext()
    from coterie.launch.inference.inviting import InvitationSettings, open_invitation
    from coterie.launch.jobs.open_job import can_ship

    ships_code = options.ship
    if options.invite and source.job:
        ships_code |= can_ship(source.job.model_copy(update={"root": source.root}))
    settings = InvitationSettings(options.listen, options.invite, ships_code, options.keys)
    return open_invitation(source, options.step, settings, session.write_output)


def _needs_own_process(device: str) -> bool:
    """Return whether the model runs on a device that only a new process can use after a failure."""
    return (device.partition(":")[0] or find_devices().kind) in ("cuda", "xpu")


def _serve_alone(session: ServeSession) -> None:
    """Serve requests in this process."""
    from coterie.serving.http.descriptions import can_chat, context_of, task_path
    from coterie.serving.http.server import Server

    with (
        _application(session.sources, session.options, session.runs, session.access) as app,
        session.log.reporting(app.figures),
    ):
        model = app.model
        report = partial(
            session.report,
            model.name,
            model.version,
            can_chat(model),
            context_of(model),
            task_path(model),
        )
        Server(app, session.endpoint, report).run()


@expand_options(ServeOptions)
def replica(
    source: Sources,
    replica_name: Annotated[str, typer.Argument()],
    options: ServeOptions,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
) -> None:
    """Serve the requests that the parent server forwards."""
    with command_output(as_json=False):
        from coterie.launch.processes.stage_agent import run_local_agent
        from coterie.serving.http.access import Access
        from coterie.serving.replicas.replica import Replica

        allow_imports_from_working_folder()
        with _application(source, options, runs, Access()) as app:
            run_local_agent(replica_name, {"replica": partial(Replica, app=app)})


@contextmanager
def _application(
    sources: Sequence[str], options: ServeOptions, runs: Path, access: Access
) -> Iterator[ServingApp]:
    """Yield the serving application, which loads newer weights as soon as they appear."""
    from coterie.serving.http.app import ServingApp
    from coterie.serving.loading.open import newest_version
    from coterie.serving.models.model import joined, served_models
    from coterie.serving.replacing import NewerModels

    def newest() -> str:
        versions = [newest_version(each, options.step, runs=runs) for each in sources]
        return joined(versions) if all(versions) else ""

    app = ServingApp(options.open_models(sources, runs), options.limits, access)
    newer: NewerModels[ServedModel] = NewerModels(
        newest,
        lambda: options.open_models(sources, runs),
        lambda model: joined(each.version for each in served_models(model)),
    )
    with newer.replacing(app.model, app.replace_model):
        yield app


def serve_with_replicas(
    session: ServeSession, source: sources.Source, invitation: Invitation | None
) -> None:
    """Serve requests with several replica processes until this process is stopped."""
    from coterie.serving.models.model import joined
    from coterie.serving.replicas.keeper import open_replicas
    from coterie.stages.open_pool import PoolSettings

    options = session.options
    command = module_command("coterie.cli", "replica", *session.sources)
    command += _arguments(options, session.runs)
    name = joined(session.names)
    joined_limits = replace(options.limits, num_replicas=1)
    pool = PoolSettings(
        [f"{OWN_REPLICAS}{index}" for index in range(options.replicas)],
        device=options.device,
        command=command,
        offer={"model": name, "task": source.task, "limits": asdict(joined_limits)},
    )
    if invitation:
        pool = invitation.extend(pool, invitation.model_offer(name))
    open_pool = partial(
        open_replicas, pool, session.report, session.tell, invitation, options.max_wait_s
    )
    run_front(session, name, open_pool, has_single_replica=options.replicas == 1 and not invitation)


def run_front(
    session: ServeSession,
    name: str,
    open_pool: Callable[[], AbstractAsyncContextManager[ReplicaPool]],
    has_single_replica: bool = False,
) -> None:
    """Forward requests to a pool of replicas, and raise the pool's error if it fails to start."""
    from coterie.serving.http.body import BodyReader
    from coterie.serving.http.server import Server
    from coterie.serving.replicas.front import FrontApp

    limits = session.options.limits
    bodies = BodyReader(limits.max_body_bytes, limits.max_held_bytes)
    front = FrontApp(name, open_pool, bodies, session.access)
    front.has_single_replica = has_single_replica
    # The caller reports a failed start, so uvicorn must not log it as well.
    logging.getLogger("uvicorn.error").addFilter(lambda _: front.pool is not None)
    try:
        with (
            session.log.reporting(front.figures, front.replica_figures),
            session.reporting_demand(
                front.figures, lambda: front.pool.capacity() if front.pool else None
            ),
        ):
            Server(front, session.endpoint).run()
    except SystemExit:
        if front.failure is None:
            raise
        raise front.failure from None


def _arguments(options: ServeOptions, runs: Path) -> Iterator[str]:
    """Yield the command-line options of a replica."""
    for name in REPLICA_OPTIONS:
        if (value := getattr(options, name)) not in ("", None):
            yield f"--{name.replace('_', '-')}={value}"
    yield from (f"--use={each}" for each in options.use or ())
    if options.bits:
        yield f"--bits={options.bits}"
    if not options.speculation:
        yield "--no-speculation"
    yield f"--runs={runs}"


def serve_in_stages(
    session: ServeSession, source: sources.Source, num_local: int, invitation: Invitation | None
) -> None:
    """Serve requests with one process per pipeline stage until this process is stopped."""
    from coterie.serving.replacing import NewerModels
    from coterie.serving.stages.outline import MappedWeights, Outline
    from coterie.serving.stages.service import StageService, StageSettings
    from coterie.stages.open_pool import PoolSettings

    options = session.options
    named = replace(source, name=options.name or source.name)
    outline = Outline.open(named, options.model, options.use_keys)
    outline.check_stages(options.num_stages or 1)
    settings = StageSettings(outline, options.num_stages, bool(invitation), options.limits)
    command = module_command("coterie.cli", "stage", session.source)
    command += [f"--runs={session.runs}", f"--model={options.model}"]
    names = [f"{OWN_AGENTS}{index}" for index in range(num_local)]
    offer = {"model": named.name, "task": source.task}
    pool = PoolSettings(names, device=options.device, command=command, offer=offer)
    pool = invitation.extend(pool) if invitation else pool
    newer = NewerModels(
        partial(source.newest_version, options.step),
        partial(MappedWeights.open, source, options.step, outline.model.module),
    )
    service = StageService(pool, settings, newer, session.report, session.tell)
    run_front(session, named.name, service.open)


@expand_options(ModelOptions)
def stage(
    source: Source,
    name: Annotated[str, typer.Argument()],
    options: ModelOptions,
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
) -> None:
    """Compute one pipeline stage for the parent server."""
    with command_output(as_json=False):
        from coterie.launch.processes.stage_agent import run_local_agent
        from coterie.serving.loading import source as sources
        from coterie.serving.stages.outline import build_untrained
        from coterie.serving.stages.stage import PredictionStage

        allow_imports_from_working_folder()
        # `--model` names code, so it comes from the command line and never from a connection.
        build = partial(build_untrained, sources.Source.find(source, runs), options.model)
        run_local_agent(name, {"predict": partial(PredictionStage, build=build)})

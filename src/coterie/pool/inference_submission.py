"""Checks a server, or a command that uses a trained model, for the queue."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from coterie.cluster.workspaces.tree import SNAPSHOT_NAME
from coterie.config.installed import HUB_MODEL_EXTRAS, REPLICA_PACKAGES, task_extras
from coterie.config.job import parse_queued_job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.run_names import run_name_like
from coterie.config.support import unsupported
from coterie.errors import JobError
from coterie.launch.evaluation.named_models import needs_one_machine
from coterie.launch.inference.batch_settings import EvaluateSettings, PredictSettings
from coterie.launch.inference.serve_settings import ServeSettings
from coterie.launch.inference.settings_json import dump_settings
from coterie.launch.jobs.open_job import can_ship
from coterie.machine.network.addresses import is_loopback
from coterie.pool.freezing import code_files, freeze, freeze_environment
from coterie.pool.queue import Queue, Submission
from coterie.pool.run_claim import reserve_run
from coterie.pool.submission import Request, submit_at_home
from coterie.serving.loading.source import Source


def submit_server(
    sources: Sequence[str], settings: ServeSettings, request: Request, queue: Queue
) -> Submission:
    """Check a server, and reserve its folder. Pass the result to `Queue.add`."""
    from coterie.serving.serving_log import FOLDER_PREFIX

    _check_server(len(sources), settings, queue)
    _check_ports(settings, queue)
    source, after = _find_model(sources[0], request.runs, queue)
    if source.newest_version(settings.step):
        after = 0  # It need not wait for the job that still trains the model.
    elif not after:
        raise JobError(
            f"{source.name} has no weights yet. Submit the server once it has saved some."
        )
    is_language_model = source.is_huggingface or isinstance(source.spec, LanguageModelSpec)
    if settings.agents is not None and not is_language_model:
        raise JobError(
            f"--agents splits a language model, which {source.name} is not. Remove --agents, and "
            "use --min-replicas for several copies or --stages for a pipeline."
        )
    if source.job:
        source = replace(source, job=source.job.model_copy(update={"root": source.root}))
    name = FOLDER_PREFIX + (settings.name or source.name)
    num_devices = max(settings.replicas, settings.agents or 1, settings.num_stages or 1)
    values = {
        "after": after,
        "inference": dump_settings(sources, settings, ServeSettings),
        "is_language_model": is_language_model,
        "http_port": settings.port,
        "grpc_port": settings.grpc_port,
    }
    return _reserve(name, source, num_devices, request).model_copy(update=values)


def submit_model_job(
    model: str,
    files: Sequence[Path],
    settings: PredictSettings | EvaluateSettings | None,
    name: str,
    request: Request,
    queue: Queue,
) -> Submission:
    """Check `predict`, `evaluate` or `export`. It waits for a job that still trains its model.

    It becomes a batch job if any machine can compute its rows, and else a command for this machine.

    Args:
        model: The name of the model.
        files: The inputs of the command.
        settings: Those of `predict` or `evaluate`, or None for `export`.
        name: The name of the job, or "" to derive it from the model.
        request: The options of `submit`.
        queue: The queue to which the caller adds the result.
    """
    full_name = model
    if isinstance(settings, EvaluateSettings) and settings.task:
        full_name = f"{model}/{settings.task}"
    source, after = _find_model(full_name, request.runs, queue)
    name = run_name_like(name or f"{request.words[0]}-{source.name}")
    if isinstance(settings, PredictSettings):
        if not (files and settings.out):
            raise JobError("A queued `predict` has no screen. Name an input file, and add --out.")
        settings.order("")  # This raises for invalid options.
        inference = dump_settings([model, *files], settings, PredictSettings)
    elif settings and files and not needs_one_machine(source, files, settings, request.runs):
        inference = dump_settings([model, *files], settings, EvaluateSettings)
    else:
        needs = {"after": after, "model": str(source.path.resolve())}
        return submit_at_home(name, request, queue).model_copy(update=needs)
    submission = _submit_batch(name, source, files, settings, request)
    return submission.model_copy(update={"after": after, "inference": inference})


def _submit_batch(
    name: str,
    source: Source,
    files: Sequence[Path],
    settings: PredictSettings | EvaluateSettings,
    request: Request,
) -> Submission:
    from coterie.launch.inference.predict import check_files
    from coterie.serving.replicas.invitation import check_sendable

    replace(settings, listen="pool").check()  # The pool chooses the address when the job starts.
    if not request.awaits_jobs:  # Otherwise an earlier job may still write the files.
        check_files(source, files, settings.out)
    source = settings.sent_source(source)
    check_sendable(source)
    num_devices = max(settings.agents or 1, settings.placement.num_stages or 1)
    values = {
        "is_batch": True,
        "is_language_model": source.is_huggingface or hasattr(source.spec, "chat_options"),
        "batch_outputs": [os.path.abspath(settings.out)] if settings.out else [],
    }
    return _reserve(name, source, num_devices, request).model_copy(update=values)


def _check_server(num_sources: int, settings: ServeSettings, queue: Queue) -> None:
    from coterie.pool.on_ray import NO_SERVERS

    if queue.is_on_ray():
        raise JobError(NO_SERVERS)
    settings.check_start(num_sources)
    if num_sources > 1 or settings.engine != "local":
        raise JobError(
            "A queued server has one model, and uses the pool's devices. Run it directly."
        )
    if settings.model or settings.use:
        raise JobError(unsupported("serve/joining", "--model" if settings.model else "--use"))
    if not (is_loopback(settings.host) or settings.token_file):
        raise JobError("A queued server has no screen on which to show a token. Add --token-file.")


def _check_ports(settings: ServeSettings, queue: Queue) -> None:
    for option, port in (("--port", settings.port), ("--grpc-port", settings.grpc_port)):
        if port == 0:
            raise JobError(f"A queued server needs a port that stays the same. Set {option}.")
        if port is None:
            continue
        for other in queue.active():
            if port in (other.submission.http_port, other.submission.grpc_port):
                raise JobError(
                    f"{other.name} has the port {port}. Choose another one with {option}, or "
                    "cancel that server first."
                )


def _find_model(name: str, runs: Path, queue: Queue) -> tuple[Source, int]:
    """Return a model, and the ID of the queued job that still trains it, or else 0."""
    for entry in queue.active():
        folder = entry.submission.run_path.resolve()
        if entry.submission.job and folder in (Path(name).resolve(), (runs / name).resolve()):
            job = parse_queued_job(entry.submission.job, entry.name)
            return Source(folder, entry.name, job), entry.id
    return Source.find(name, runs), 0


def _reserve(name: str, source: Source, num_devices: int, request: Request) -> Submission:
    """Reserve the folder for the log of a server or a batch job, and copy its model's code."""
    job = source.job
    devices = request.device_range(num_devices, None)
    run_folder, claim = reserve_run(request.runs, name)
    frozen = freeze_environment(request.consent, [])
    if job is not None and can_ship(job):
        root = job.root  # The code of a job from the pool is frozen already.
        if not any(SNAPSHOT_NAME.fullmatch(part) for part in Path(root).parts):
            root = freeze([job], Path(f"{run_folder}.code"), request.consent, False).root
        frozen = freeze_environment(request.consent, [], root, code_files(job))
    extras = list(REPLICA_PACKAGES)
    if job:
        extras += task_extras(job)
    if source.is_huggingface or "transformers" in extras:
        extras += HUB_MODEL_EXTRAS
    frozen = frozen.with_extras(extras)
    values = {
        "words": request.words,
        "folder": os.getcwd(),
        "run_folder": str(run_folder),
        "model": str(source.path.resolve()),
        "root": frozen.root,
        "claim": claim,
        "workspace": frozen.plan_for_job(),
    }
    return Submission.model_validate({**values, **devices})

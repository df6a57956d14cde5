"""Turns the options of `coterie deploy kubernetes` into a deployment."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from coterie import __version__
from coterie.cli.deployment.deploy_options import KubernetesOptions
from coterie.cli.protect_inputs import check_outputs
from coterie.config.data_names import is_on_hub
from coterie.config.data_paths import data_paths
from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.overrides import with_overrides
from coterie.config.support import unsupported
from coterie.config.task_specs import SeparateSpec
from coterie.config.user_code import read_modules, read_sources
from coterie.deploy.cluster_job import count_agents
from coterie.deploy.kubernetes.conventions import CODE, MODELS, RUNS
from coterie.deploy.kubernetes.generate import generate
from coterie.deploy.kubernetes.image import BuildContext, public_paths
from coterie.deploy.kubernetes.serving import Serving
from coterie.deploy.kubernetes.settings import Origin, Settings, to_name
from coterie.deploy.kubernetes.training import Training, runs_claim
from coterie.deploy.needs import Needs
from coterie.deploy.output_folder import Files, write_folder
from coterie.errors import JobError
from coterie.machine.addresses import parse_join_address
from coterie.runs.checkpoints.stored_weights import normalize_step
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.serving.loading.source import Source

JOB_SUFFIXES = (".yaml", ".yml", ".py")


def write_deployment(
    source: str, args: Sequence[str], options: KubernetesOptions, out: Path
) -> Files:
    """Write the files that train a job, or serve a run."""
    job = options.load_job(Path(source), args) if source.endswith(JOB_SUFFIXES) else None
    if args and job is None:
        raise JobError(f"A run takes no arguments, but got {' '.join(args)}. Remove them.")
    guests = job.federation.names if job and job.federation and not options.serve else ()
    options.check(is_job=job is not None, has_guests=bool(guests))
    work: Training | Serving
    contexts = []
    if job is None:
        found = Source.find(source, options.runs)
        name = found.name
        job, root = found.job, _code_folder(found, options)
        work = _serving_of_run(found, options)
        needs = partial(options.needs, partial(_measure, source, options), options.gpu)
        if work.weights.kind == "image":
            contexts.append(_weights_context(found, work))
    else:
        name, root, needs = job.name, job.root, partial(options.job_needs, job, options.gpu)
        work = _serving_of_job(job, options) if options.serve else _training(job, options)
        if isinstance(work, Training):
            needs = partial(options.training_needs, job, work.num_agents, options.gpu)
    if options.code == "image":
        contexts.append(_code_context(Path(root).resolve(), out.resolve(), options.runs.resolve()))
    sources = read_modules(Path(root), [options.model.partition(":")[0]] * bool(options.model))
    sources |= read_sources(job.model_copy(update={"root": root})) if job else {}
    name = to_name(options.name or name) + "-serve" * isinstance(work, Serving)
    image = options.image or f"localhost/{name if contexts else 'coterie'}:{__version__}"
    settings = _settings(replace(options, name=name, image=image), sources, needs)

    def make_files(keys: Files) -> Files:
        files = generate(settings, work, contexts, keys)
        if options.force:  # Without it, only generated files are replaced.
            check_outputs([out / name for name in files], [Path(source)])
        return files

    return write_folder(out, make_files, guests, options.force)


def _settings(
    options: KubernetesOptions, sources: Mapping[str, str], find_needs: Callable[[], Needs]
) -> Settings:
    return Settings(
        name=options.name,
        image=options.image,
        code=Origin.parse(options.code, "--code", ("files", *_origins(options))),
        sources=sources,
        data=Origin.parse(options.data, "--data", ("image", "volume", "store", "node")),
        using=options.using,
        namespace=options.namespace,
        pull_secret=options.pull_secret,
        store_secret=options.store_secret,
        gpu=options.gpu,
        storage_class=options.storage_class,
        shared_volume=options.shared_volume,
        needs=find_needs(),  # This is last because it takes seconds.
    )


def _origins(options: KubernetesOptions) -> tuple[str, ...]:
    """Return the allowed file sources. Edge nodes cannot rely on cloud volumes or stores."""
    return ("image", "node", *(() if options.using == "kubeedge" else ("volume", "store")))


def _training(job: Job, options: KubernetesOptions) -> Training:
    training = partial(Training, job, dashboard=options.dashboard)
    if job.federation is None:
        if options.using == "kubeedge":
            raise JobError(unsupported("agents/kubeedge"))
        _check_local_files(job, options)
        return training(count_agents(job, options.agents), keep_cluster=options.keep_cluster)
    if options.using == "kuberay":
        raise JobError(unsupported("federation/cluster"))
    if options.address:
        parse_join_address(options.address)
    from coterie.federation.terms import Terms

    return training(
        job.federation.num_guests,
        address=options.address,
        guest_job=Terms.of(job).job_at(job.root),
        guest_data=options.guest_data or Training.guest_data,
    )


def _check_local_files(job: Job, options: KubernetesOptions) -> None:
    """Refuse a language model's files beside the job, which a ConfigMap of code leaves out."""
    if not isinstance(job.task, LanguageModelSpec) or options.code != "files":
        return
    from coterie.data.files.sources import DataSource

    named = {
        "model": [job.task.model],
        "adapter": [*filter(None, [job.task.adapter])],
        **data_paths(job),
    }
    for key, path in ((key, path) for key, paths in named.items() for path in paths):
        is_relative = not is_on_hub(path) and not Path(path).is_absolute()
        if is_relative and DataSource.of(path, job.root).exists():
            raise JobError(
                f"`task.{key}` names {path} in the job's folder, but the pods get only its Python "
                "files. Pass --code image or --code volume:CLAIM, or name a path below --data."
            )


def _serving_of_job(job: Job, options: KubernetesOptions) -> Serving:
    if options.weights or options.using == "kubeedge" or isinstance(job.task, SeparateSpec):
        raise JobError(unsupported("deploy/serve"))
    claim = runs_claim(to_name(options.name or job.name))
    serving = Serving(job.name, Origin("volume", claim), RUNS, f"{RUNS}/{job.name}")
    return _with_options(replace(serving, training_claim=claim), options)


def _serving_of_run(found: Source, options: KubernetesOptions) -> Serving:
    found.weights(options.step)  # raises if there are none
    weights = Origin.parse(options.weights or "image", "--weights", _origins(options))
    folder = f"{MODELS}/{to_name(options.name or found.name)}"
    inner = found.path.name if found.path.is_file() else found.learner
    source = f"{folder}/{inner}".rstrip("/")
    return _with_options(Serving(options.name or found.name, weights, folder, source), options)


def _with_options(serving: Serving, options: KubernetesOptions) -> Serving:
    most = options.max_replicas or max(serving.max_replicas, options.replicas or 1)
    least = options.replicas or min(serving.min_replicas, most)
    if least > most:
        raise JobError(f"--max-replicas must be at least {least}, but it is {most}.")
    with_overrides({}, options.use or (), "--use")  # raises for a malformed one
    return replace(
        serving,
        step=normalize_step(options.step),
        model=options.model,
        use=options.use or (),
        min_replicas=least,
        max_replicas=most,
        scales_on_requests=options.scale_on_requests,
    )


def _code_context(root: Path, out: Path, runs: Path) -> BuildContext:
    if out == root:
        raise JobError(
            "--out is the folder with your code, so the keys would end up in the image. Choose "
            "another --out."
        )
    try:
        return BuildContext("code", root, public_paths(root, (out, runs)), CODE)
    except OSError as error:
        raise JobError(
            f"Cannot read the folder with your code: {error}. Make that file readable, or move it."
        ) from None


def _weights_context(found: Source, serving: Serving) -> BuildContext:
    folder = found.path.absolute()
    if folder.is_file():
        return BuildContext("weights", folder.parent, [folder], serving.folder)
    if not found.is_run:
        return BuildContext("weights", folder, public_paths(folder), serving.folder)
    weights = [path.absolute() for path in found.weights(serving.step).paths]
    digests = [each / "meta.json" for each in weights[0].parents if folder in each.parents]
    paths = [folder / "job.yaml", folder / EVENTS_FILE, *weights, *digests]
    return BuildContext("weights", folder, [*filter(Path.exists, paths)], serving.folder)


def _code_folder(found: Source, options: KubernetesOptions) -> str:
    return found.find_root([options.model.partition(":")[0]]) if options.model else found.root


def _measure(source: str, options: KubernetesOptions) -> Needs:
    from coterie.cli.models.model_options import ModelOptions
    from coterie.launch.measure_needs import measure_serving

    chosen = ModelOptions(options.step, options.model, "cpu", options.use)
    return measure_serving(chosen.open_model(source, options.runs))

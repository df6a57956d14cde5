"""Turns the options of `coterie deploy kubernetes` into a deployment."""

from __future__ import annotations

import os
import posixpath
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from coterie import __version__
from coterie.cli.deployment.deploy_image import (
    code_context,
    local_base,
    model_extras,
    weights_contexts,
)
from coterie.cli.deployment.deploy_options import JOB_SUFFIXES, KubernetesOptions
from coterie.config.data_names import is_on_hub
from coterie.config.data_paths import data_paths, model_paths
from coterie.config.job import Job, load_job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.overrides import with_overrides
from coterie.config.support import unsupported
from coterie.config.task_specs import SeparateSpec
from coterie.config.user_code import read_modules, read_sources
from coterie.deploy.cluster_job import count_agents
from coterie.deploy.kubernetes.conventions import CODE, DATA, MODELS, RUNS
from coterie.deploy.kubernetes.environment import find_environment
from coterie.deploy.kubernetes.generate import generate
from coterie.deploy.kubernetes.image import BuildContext, Image, other_files
from coterie.deploy.kubernetes.mounts import MAX_DATA_BYTES
from coterie.deploy.kubernetes.placement import parse_node_selector, parse_toleration
from coterie.deploy.kubernetes.serving import Serving
from coterie.deploy.kubernetes.settings import Origin, Settings, to_name
from coterie.deploy.kubernetes.training import Training, runs_claim
from coterie.deploy.needs import Needs
from coterie.deploy.output_folder import Files, write_folder
from coterie.deploy.plan import Choice
from coterie.errors import JobError
from coterie.launch.protect_inputs import check_outputs
from coterie.machine.network.addresses import parse_join_address
from coterie.runs.checkpoints.stored_weights import normalize_step
from coterie.runs.log.event_text import join_some
from coterie.serving.loading.source import Source

OWN_IMAGE = "If your image already has it, pass --data image."


class _DataDoesNotFitError(JobError):
    """A ConfigMap cannot hold the job's data."""

    def __init__(self, message: str, is_in_project: bool) -> None:
        super().__init__(message)
        self.is_in_project = is_in_project


def write_deployment(
    source: str, args: Sequence[str], options: KubernetesOptions, out: Path
) -> Files:
    """Write the files that train a job, or serve a run."""
    job = options.load_job(Path(source), args) if source.endswith(JOB_SUFFIXES) else None
    if args and job is None:
        raise JobError(f"A run takes no arguments, but got {' '.join(args)}. Remove them.")
    guests = job.federation.names if job and job.federation and not options.serve else ()
    options.check(is_job=job is not None, has_guests=bool(guests))
    # Naming a source declares that the pods find there what this command cannot give them.
    has_chosen_code, has_own_data = bool(options.code), options.data == "image"
    has_data = bool(options.data)
    options = replace(options, code=options.code or "files", data=options.data or "image")
    work: Training | Serving
    contexts = []
    base = ""  # a local base model that the pods do not get
    extras = _extras(options, is_server=job is None or options.serve)
    if job is None:
        found = Source.find(source, options.runs)
        name = found.name
        job, root = found.job, _code_folder(found, options)
        work = _serving_of_run(found, options)
        needs = options.needs(partial(_measure, source, options), options.gpu)
        if work.weights.kind == "image":
            contexts += weights_contexts(found, work)
        elif options.code == "files":
            base = str(local_base(found) or "")
        extras += model_extras(found, options.use or ())
    else:
        name = job.name
        root = job.root
        work = _serving_of_job(job, options) if options.serve else _training(job, options)
        if isinstance(work, Training) and not has_own_data:
            _check_paths(work.job)
        if options.serve and options.code == "files" and isinstance(job.task, LanguageModelSpec):
            base = job.task.model if Path(job.root, job.task.model).is_dir() else ""
        needs = (
            work.plan.needs if isinstance(work, Training) else options.job_needs(job, options.gpu)
        )
    if base and not has_data:
        raise JobError(
            f"The replicas would lack the base model {base}. Pass --code image if it is in the "
            f"job's folder, or serve a run with --weights image. {OWN_IMAGE}"
        )
    sources = read_modules(Path(root), [options.model.partition(":")[0]] * bool(options.model))
    sources |= read_sources(job.model_copy(update={"root": root})) if job else {}
    data: dict[str, bytes] = {}
    if isinstance(work, Training) and work.job.script:
        work, root, sources = _in_project(work, Path(root), sources, options)
    elif isinstance(work, Training) and options.code == "files":
        try:
            data = _read_data(work.job)
        except _DataDoesNotFitError as error:
            if error.is_in_project and not options.image:
                options = replace(options, code="image")
            elif not has_own_data:
                raise JobError(f"{error}. {OWN_IMAGE}") from None
    if isinstance(work, Training) and options.code == "files" and sources and not has_chosen_code:
        known = [Path(source), out, options.runs, *(Path(root, n) for n in (*sources, *data))]
        if _needs_image(work.job, Path(root), known, sources, bool(options.image)):
            options, data = replace(options, code="image"), {}
    if options.code == "image":
        contexts.append(code_context(Path(root).resolve(), out.resolve(), options.runs.resolve()))
        if not has_data:
            _check_links(contexts[-1])
    name = to_name(options.name or name) + "-serve" * isinstance(work, Serving)
    image_name = options.image or f"localhost/{name if contexts else 'coterie'}:{__version__}"
    settings = _settings(replace(options, name=name, image=image_name), {**sources, **data}, needs)
    environment = find_environment(job, Path(root), sources, extras, options.gpu)
    image = Image(f"localhost/{name}-base:{__version__}", environment, contexts)

    def make_files(keys: Files) -> Files:
        files = generate(settings, work, image, keys)
        if options.force:  # Without it, only generated files are replaced.
            check_outputs([out / name for name in files], [Path(source)])
        return files

    return write_folder(out, make_files, guests, options.force)


def _in_project(
    work: Training, root: Path, sources: Mapping[str, str], options: KubernetesOptions
) -> tuple[Training, str, dict[str, str]]:
    """Return a script's training, folder and sources for pods that hold its whole project."""
    project = _project_folder(root, options)
    inner = root.relative_to(project).as_posix()
    moved = {posixpath.normpath(f"{inner}/{name}"): text for name, text in sources.items()}
    # A script may add the working folder to its import path.
    moved |= read_modules(project, [name.removesuffix(".py").replace("/", ".") for name in moved])
    if project != Path.cwd().resolve():
        _check_arguments(work.job, project)
    return replace(work, root=posixpath.normpath(f"{CODE}/{inner}")), str(project), moved


def _needs_image(
    job: Job, root: Path, known: Sequence[Path], sources: Collection[str], is_pushed: bool
) -> bool:
    """Return whether the job's folder has possible inputs that a ConfigMap would lack.

    Raises JobError instead if the image `is_pushed` to a registry, because that needs consent.
    """
    named = [name for name in _named_files(job, root) if name not in sources]
    others = (name for name in other_files(root, known) if not _is_job_file(root / name))
    lacking = join_some([*dict.fromkeys([*named, *others])], ", ")
    if lacking and is_pushed:
        raise JobError(
            f"The pods would lack {lacking}. Pass --code image to copy the folder into the "
            "image, or --code files if your code reads none of that."
        )
    return bool(lacking)


def _check_links(code: BuildContext) -> None:
    """Raise JobError if the image would lack the targets of links in the user's code."""
    if links := [str(path) for path in code.omitted_links if path.exists()]:
        raise JobError(
            f"The image would lack the links {join_some(links, ', ')}, which lead out of your "
            "code. Replace them with copies, mount their data with --data, or pass --data "
            "image if the pods do not need them."
        )


def _settings(
    options: KubernetesOptions, sources: Mapping[str, str | bytes], needs: Needs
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
        priority_class=options.priority_class,
        runtime_class=options.runtime_class,
        tolerations=[*map(parse_toleration, options.toleration or ())],
        node_selector=parse_node_selector(options.node_selector or ()),
        secrets=options.secret or (),
        needs=needs,
    )


def _origins(options: KubernetesOptions) -> tuple[str, ...]:
    """Return the allowed file sources. Edge nodes cannot rely on cloud volumes or stores."""
    return ("image", "node", *(() if options.using == "kubeedge" else ("volume", "store")))


def _training(job: Job, options: KubernetesOptions) -> Training:
    training = partial(Training, dashboard=options.dashboard)
    if job.federation is None:
        if options.using == "kubeedge":
            raise JobError(unsupported("agents/kubeedge"))
        awaited = Choice(options.wait, "as given") if options.wait else None
        plan = options.plan(job, count_agents(job, options.agents), options.gpu, awaited)
        return training(plan, keep_cluster=options.keep_cluster)
    if options.using == "kuberay":
        raise JobError(unsupported("federation/cluster"))
    if options.address:
        parse_join_address(options.address)
    from coterie.federation.terms import Terms

    return training(
        options.plan(job, job.federation.num_guests, options.gpu, None),
        address=options.address,
        guest_job=Terms.of(job).job_at(job.root),
        guest_data=options.guest_data or Training.guest_data,
    )


def _project_folder(root: Path, options: KubernetesOptions) -> Path:
    """Return the working folder if it is the project of a script in `root`, and else `root`."""
    folder = Path.cwd().resolve()
    # A home folder also holds other projects, and a volume or a store has the script's own folder.
    is_project = folder in root.parents and not Path.home().resolve().is_relative_to(folder)
    return folder if is_project and options.code in ("files", "image") else root


def _is_job_file(path: Path) -> bool:
    """Return whether a file describes another job, which is no input of this one."""
    try:
        return path.suffix in (".yaml", ".yml") and bool(load_job(path))
    except JobError:
        return False


def _named_files(job: Job, folder: Path) -> Iterator[str]:
    """Yield the files in a folder that a script's arguments name by relative paths."""
    for word in job.script.args if job.script else ():
        path = Path(word.rpartition("=")[2])
        if not path.anchor and ".." not in path.parts and os.path.isfile(folder / path):
            yield path.as_posix()


def _check_arguments(job: Job, project: Path) -> None:
    """Raise JobError if a script is given a file of the working folder, which the pods lack."""
    if names := [*_named_files(job, Path.cwd())]:
        raise JobError(
            f"In the pods, relative paths start in the copy of {project}, so the script would not "
            f"find {names[0]}. Move it into that folder, and run this command there."
        )


def _check_paths(job: Job) -> None:
    """Raise JobError if a job names a path that is neither copied into the pods nor mounted."""
    named = data_paths(job) | model_paths(job)
    for key, path in ((k, p) for k, paths in named.items() for p in paths if not is_on_hub(p)):
        in_pod = posixpath.normpath(posixpath.join(CODE, path))
        if not f"{in_pod}/".startswith((f"{CODE}/", f"{DATA}/")):
            raise JobError(
                f"`task.{key}` names {path}, which the pods would lack. Move it into the job's "
                f"folder and use a relative path, or mount it below {DATA} with --data. {OWN_IMAGE}"
            )


def _read_data(job: Job) -> dict[str, bytes]:
    """Return the files that a job names in its folder, or raise if a ConfigMap cannot hold them."""
    from coterie.data.files.data_file import stored_files
    from coterie.data.files.sources import DataSource, reading

    files: dict[str, bytes] = {}
    named = model_paths(job) | data_paths(job)
    for key, name in ((key, name) for key, names in named.items() for name in names):
        source = DataSource.of(name, job.root)
        is_mounted = posixpath.normpath(f"{CODE}/{name}").startswith(f"{DATA}/")
        if is_on_hub(name) or Path(name).anchor or is_mounted or not source.exists():
            continue
        for path in (file.path for file in stored_files(source.files())):
            inner = Path(os.path.relpath(path, job.root)).as_posix()
            is_inside = not inner.startswith("../")
            room_bytes = MAX_DATA_BYTES - sum(len(d) for n, d in files.items() if n != inner)
            if not (is_inside and path.is_file() and path.stat().st_size <= room_bytes):
                image = "Pass --code image to copy the job's folder into an image."
                raise _DataDoesNotFitError(
                    f"`task.{key}` names {name}, but by default the pods get only files and tables "
                    f"from the job's folder, up to {MAX_DATA_BYTES // 1000} kB in all. "
                    f"{image if is_inside else 'Move it there, and pass --code image.'} Or put "
                    "it on a volume or into an object store, and pass for example: --data "
                    f"volume:CLAIM --set task.{key}={DATA}/{Path(name).name} --memory 2Gi",
                    is_inside,
                )
            with reading(path):
                files[inner] = path.read_bytes()
    return files


def _serving_of_job(job: Job, options: KubernetesOptions) -> Serving:
    if options.weights or options.using == "kubeedge" or isinstance(job.task, SeparateSpec):
        raise JobError(unsupported("deploy/serve"))
    claim = runs_claim(to_name(options.name or job.name))
    serving = Serving(job.name, Origin("volume", claim), RUNS, f"{RUNS}/{job.name}")
    return _with_options(replace(serving, training_claim=claim), options, can_mirror=True)


def _serving_of_run(found: Source, options: KubernetesOptions) -> Serving:
    found.weights(options.step)  # raises if there are none
    weights = Origin.parse(options.weights or "image", "--weights", _origins(options))
    folder = f"{MODELS}/{to_name(options.name or found.name)}"
    inner = found.path.name if found.path.is_file() else found.learner
    source = f"{folder}/{inner}".rstrip("/")
    serving = Serving(options.name or found.name, weights, folder, source)
    # A backup keeps its code and pretrained models in the run folder, and a copy would lack them.
    is_plain_run = found.job is not None and found.path.resolve() not in Path(found.root).parents
    return _with_options(serving, options, can_mirror=is_plain_run and not inner)


def _with_options(serving: Serving, options: KubernetesOptions, can_mirror: bool) -> Serving:
    most = options.max_replicas or max(serving.max_replicas, options.replicas or 1)
    least = options.replicas or min(serving.min_replicas, most)
    if least > most:
        raise JobError(f"--max-replicas must be at least {least}, but it is {most}.")
    with_overrides({}, options.use or (), "--use")  # raises for a malformed one
    is_on_one_node = serving.weights.kind == "volume" and not options.shared_volume
    return replace(
        serving,
        step=normalize_step(options.step),
        model=options.model,
        use=options.use or (),
        has_grpc=options.grpc,
        min_replicas=least,
        max_replicas=most,
        scales_on_requests=options.scale_on_requests,
        is_mirrored=can_mirror and is_on_one_node and not options.using,
    )


def _extras(options: KubernetesOptions, is_server: bool) -> list[str]:
    needed = {
        "serve": is_server or options.using == "kubeedge",
        "dashboard": options.dashboard,
        "grpc": options.grpc,
        "ray": options.using == "kuberay",
    }
    return [extra for extra, is_needed in needed.items() if is_needed]


def _code_folder(found: Source, options: KubernetesOptions) -> str:
    return found.find_root([options.model.partition(":")[0]]) if options.model else found.root


def _measure(source: str, options: KubernetesOptions) -> Needs:
    from coterie.cli.models.model_options import ModelOptions
    from coterie.launch.measure_needs import measure_serving

    chosen = ModelOptions(options.step, options.model, "cpu", options.use)
    return measure_serving(chosen.open_model(source, options.runs))

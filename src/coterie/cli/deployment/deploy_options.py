"""The options of the `deploy` commands."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from coterie.cli.output import DEFAULT_RUNS_FOLDER, EVENTS_FILE, Overrides, RunsFolder, runs_in
from coterie.errors import CoterieError, JobError, quoted

if TYPE_CHECKING:
    from coterie.config.job import Job
    from coterie.deploy.needs import Needs
    from coterie.deploy.plan import Choice, Plan

JOB_SUFFIXES = (".yaml", ".yml", ".py")
MIN_MEMORY_MIB = 256  # torch alone takes about as much
OutFolder = Annotated[
    Path, typer.Option("--out", metavar="DIR", help="The folder to write the files to.")
]
ScriptArguments = Annotated[
    list[str] | None,
    typer.Argument(metavar="[-- ARGS]", help="Arguments for the script. Put `--` before them."),
]


FROM = "image, volume:CLAIM/PATH, s3://BUCKET/PATH or gs://BUCKET/PATH."
_NAME = (
    r"[a-z0-9]([-a-z0-9.]{0,251}[a-z0-9])?",
    "a name of lowercase letters, digits, '-' and '.'",
)
FORMS = {  # The valid values of each option, as a pattern and in words.
    "using": ("kuberay|kubeedge", "kuberay or kubeedge"),
    "image": (r"[a-z0-9](?!.*//)[-\w./:@]*", "an image, such as registry.example/team/coterie:1"),
    "namespace": (
        r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?",
        "a name of lowercase letters, digits and '-'",
    ),
    "guest_data": (
        r"(/(?!\.\.)[^/]+){2,}",
        "a path inside a folder on the nodes, such as /srv/rows.csv",
    ),
    **dict.fromkeys(("pull_secret", "store_secret", "storage_class"), _NAME),
    **dict.fromkeys(("priority_class", "runtime_class"), _NAME),
}


@dataclass(frozen=True)
class DeployOptions:
    """The options that Kubernetes and Slurm have in common."""

    overrides: Overrides = None
    memory: Annotated[
        str,
        typer.Option(
            metavar="4Gi", help="The memory of each agent or server. By default it is measured."
        ),
    ] = ""
    cpus: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=1,
            help="The number of cores of each agent or server. By default it is measured.",
        ),
    ] = None
    checkpoint_size: Annotated[
        str,
        typer.Option(
            metavar="2Gi",
            help="Training: the size of one checkpoint, which determines the coordinator's memory "
            "and the disk space. By default it is estimated.",
        ),
    ] = ""
    force: Annotated[
        bool, typer.Option("--force", help="Overwrite generated files that you have edited.")
    ] = False
    runs: RunsFolder = DEFAULT_RUNS_FOLDER

    def load_job(self, path: Path, args: Sequence[str]) -> Job:
        """Load a job file, or build the job that runs a script."""
        from coterie.launch.jobs.command_job import load_job_or_script

        return load_job_or_script(path, args, self.overrides or ())

    def plan(self, job: Job, num_agents: int, on_gpu: bool, awaited: Choice | None) -> Plan:
        """Estimate what a training needs, and plan its deployment."""
        from coterie.deploy.plan import plan_training

        size = self.checkpoint_size
        checkpoint_bytes = _parse_size(size, "--checkpoint-size", min_mib=1) if size else None
        needs = self.training_needs(job, num_agents, on_gpu)
        return plan_training(job, needs, num_agents, awaited, checkpoint_bytes)

    def training_needs(self, job: Job, num_agents: int, on_gpu: bool) -> Needs:
        """Estimate the resources of each agent, which holds the whole model or a shard of it."""
        from coterie.deploy.cluster_job import cluster_job
        from coterie.deploy.needs import StageNeeds
        from coterie.split.run.choice import is_split

        limit_bytes = job.agents.memory
        if not is_split(cluster_job(job, job.root, num_agents, memory_bytes=limit_bytes)):
            return self.job_needs(job, on_gpu, math.ceil((job.ranks or 1) / num_agents))
        from coterie.launch.split_needs import assume_stage_needs, predict_stage_needs

        num_stages = getattr(job.task, "stages", None) or num_agents
        found = self.needs(lambda: predict_stage_needs(job, num_stages), on_gpu)
        needs = found if isinstance(found, StageNeeds) else assume_stage_needs(found, num_stages)
        if not on_gpu:  # On a GPU, the limit applies to its memory, which is not requested.
            limit_bytes = min(limit_bytes or needs.memory_bytes, needs.memory_bytes)
        return replace(needs, limit_bytes=limit_bytes)

    def job_needs(self, job: Job, on_gpu: bool, ranks_per_agent: int = 1) -> Needs:
        """Estimate an agent's resources from the job's newest run, or by training a few steps."""

        def measure() -> Needs:
            if found := _needs_of_newest_run(job, self.runs, ranks_per_agent):
                return found
            from coterie.launch.measure_needs import measure_training

            return measure_training(job)

        return self.needs(measure, on_gpu)

    def needs(self, measure: Callable[[], Needs], on_gpu: bool) -> Needs:
        """Return the resources that the options give, or measure them if `--memory` is missing."""
        from coterie.deploy.needs import CUDA_BYTES, Needs

        if self.memory:
            num_bytes = _parse_size(self.memory, "--memory", MIN_MEMORY_MIB)
            return Needs(num_bytes, self.cpus or 1, 0, "as given")
        try:
            found = measure()
        except Exception as error:  # The user's data may exist only on the cluster.
            raise JobError(
                f"{quoted(error).rstrip('.')}. Pass --memory to skip the measurement."
            ) from error
        memory_bytes = found.memory_bytes + CUDA_BYTES * on_gpu
        return replace(found, memory_bytes=memory_bytes, cores=self.cpus or found.cores)


def _parse_size(text: str, flag: str, min_mib: int) -> int:
    from coterie.deploy.needs import MIB, parse_quantity

    if (num_bytes := int(parse_quantity(text))) < min_mib * MIB:
        raise JobError(
            f"{flag} must be at least {min_mib}Mi, but it is {text}. Include the unit, as in 512Mi "
            "or 4Gi."
        )
    return num_bytes


def _needs_of_newest_run(job: Job, runs: Path, ranks_per_agent: int) -> Needs | None:
    """Return the resources of the newest run that trained the same task with the current code."""
    from coterie.config.job import load_job
    from coterie.config.user_code import read_sources
    from coterie.deploy.needs import needs_of_run
    from coterie.runs.log.event_log import StoredEvents

    same = {"task", "script", "optimizer", "batch", "root"}
    edited_s = max((Path(job.root, name).stat().st_mtime for name in read_sources(job)), default=0)
    for folder in runs_in(runs):
        with suppress(CoterieError, OSError):  # Skip damaged runs.
            path = folder / "job.yaml"
            stored = load_job(path)
            if stored.script and job.script:  # A run records how its script has to be started.
                stored = stored.with_launcher(job.script.launcher)
            is_same = stored.model_dump(include=same) == job.model_dump(include=same)
            if is_same and path.stat().st_mtime >= edited_s:
                events = StoredEvents(folder / EVENTS_FILE)
                if found := needs_of_run(events, folder.name, ranks_per_agent):
                    return found
    return None


@dataclass(frozen=True)
class KubernetesOptions(DeployOptions):
    """The options of `coterie deploy kubernetes`."""

    using: Annotated[
        str,
        typer.Option(
            metavar="kuberay|kubeedge",
            help="Deploy on KubeRay or KubeEdge instead of plain Kubernetes.",
        ),
    ] = ""
    name: Annotated[
        str,
        typer.Option(
            metavar="NAME",
            help="The name of the Kubernetes objects. Defaults to the name of the job or run.",
        ),
    ] = ""
    namespace: Annotated[
        str,
        typer.Option(
            metavar="NAME", help="An existing namespace. Defaults to kubectl's current namespace."
        ),
    ] = ""
    image: Annotated[
        str,
        typer.Option(
            metavar="IMAGE",
            help="The name of the image to build, or of an existing image with Coterie.",
        ),
    ] = ""
    pull_secret: Annotated[
        str,
        typer.Option(
            metavar="NAME", help="The Secret with the credentials for the image's registry."
        ),
    ] = ""
    code: Annotated[
        str,
        typer.Option(
            metavar="FROM",
            help=f"Where pods get your code: files (a ConfigMap), {FROM} By default, they get "
            "files, or an image if the folder has possible inputs.",
        ),
    ] = ""
    data: Annotated[
        str,
        typer.Option(
            metavar="FROM", help=f"Where pods get the contents of /data: node:/PATH, {FROM}"
        ),
    ] = ""
    store_secret: Annotated[
        str,
        typer.Option(
            metavar="NAME", help="The Secret with the environment variables for an object store."
        ),
    ] = ""
    gpu: Annotated[
        bool, typer.Option("--gpu", help="Request one GPU for each agent or server.")
    ] = False
    priority_class: Annotated[
        str,
        typer.Option(metavar="NAME", help="An existing PriorityClass for all of these pods."),
    ] = ""
    runtime_class: Annotated[
        str,
        typer.Option(
            metavar="NAME",
            help="The RuntimeClass of pods with a GPU, such as nvidia on k3s.",
        ),
    ] = ""
    toleration: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY[=VALUE][:EFFECT]",
            help="A taint that all pods tolerate. Can be repeated.",
        ),
    ] = None
    node_selector: Annotated[
        list[str] | None,
        typer.Option(
            metavar="LABEL=VALUE",
            help="A label that the nodes of all pods must have. Can be repeated.",
        ),
    ] = None
    secret: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            help="An existing Secret whose keys become environment variables, such as `HF_TOKEN`. "
            "Can be repeated.",
        ),
    ] = None

    agents: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=1,
            help="Training: the number of agents to start with. Defaults to the job's number, "
            "or 2.",
        ),
    ] = None
    wait: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=1,
            help="Training: start or resume once this many agents have joined. By default, a "
            "script waits for all of them, and a job for as few as it needs.",
        ),
    ] = None
    storage_class: Annotated[
        str,
        typer.Option(
            metavar="NAME",
            help="Training: the storage class of the volume that holds the run folder.",
        ),
    ] = ""
    shared_volume: Annotated[
        bool,
        typer.Option(
            "--shared-volume",
            help="Declare that several nodes can mount the volume with the run folder at once.",
        ),
    ] = False
    dashboard: Annotated[
        bool, typer.Option("--dashboard", help="Training: also deploy a dashboard.")
    ] = False
    keep_cluster: Annotated[
        bool,
        typer.Option(
            "--keep-cluster",
            help="Training on KubeRay: use a RayCluster that remains after the run has ended.",
        ),
    ] = False
    address: Annotated[
        str,
        typer.Option(
            metavar="HOST:PORT", help="Federations: the address at which guests reach the cluster."
        ),
    ] = ""
    guest_data: Annotated[
        str,
        typer.Option(
            metavar="PATH",
            help="KubeEdge: the guest's data file on each edge node, whose folder is mounted. "
            "Defaults to /var/lib/coterie/data/data.yaml.",
        ),
    ] = ""

    serve: Annotated[
        bool, typer.Option("--serve", help="Serve the model that this job trains in the cluster.")
    ] = False
    weights: Annotated[
        str,
        typer.Option(
            metavar="FROM",
            help=f"Serving: where pods get the run folder. Defaults to image. Choose {FROM}",
        ),
    ] = ""
    step: Annotated[
        str,
        typer.Option(
            metavar="best|latest|N",
            help="Serving: use the best weights, the latest weights, or those of step N.",
        ),
    ] = "best"
    model: Annotated[
        str,
        typer.Option(
            metavar="MODULE:CALLABLE",
            help="Serving: the function or class that builds the model, for runs of a script.",
        ),
    ] = ""
    use: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY=VALUE",
            help="Serving: how raw input is read, like `task.use` in a job. Can be repeated.",
        ),
    ] = None
    replicas: Annotated[
        int | None,
        typer.Option(
            metavar="N", min=1, help="Serving: the minimum number of replicas. Defaults to 2."
        ),
    ] = None
    max_replicas: Annotated[
        int | None,
        typer.Option(
            metavar="N", min=1, help="Serving: the maximum number of replicas. Defaults to 10."
        ),
    ] = None
    grpc: Annotated[
        bool,
        typer.Option(
            "--grpc",
            help="Serving: also serve gRPC on port 8001.",
        ),
    ] = False
    scale_on_requests: Annotated[
        bool,
        typer.Option(
            "--scale-on-requests",
            help="Serving: autoscale on the number of waiting samples as well as on CPU use.",
        ),
    ] = False

    def check(self, is_job: bool, has_guests: bool) -> None:
        """Raise JobError for a malformed value, or an option that would have no effect."""
        for name, (pattern, words) in FORMS.items():
            if (value := getattr(self, name)) and not re.fullmatch(pattern, value, re.ASCII):
                raise JobError(f"{_flag(name)} must be {words}, but it is {value!r}.")
        if not all(re.fullmatch(_NAME[0], each) for each in self.secret or ()):
            # The message omits the value, which may be the token itself.
            raise JobError(
                f"--secret must be {_NAME[1]}. Create the Secret with `kubectl create secret "
                "generic NAME --from-env-file FILE`, and pass its name."
            )
        trains = is_job and not self.serve
        at_edge = self.using == "kubeedge"
        has_store = any("://" in each for each in (self.code, self.data, self.weights))
        for names, applies, case in (
            ("serve overrides", is_job, "a job"),
            ("shared_volume", is_job or self.weights.startswith("volume:"), "a run on a volume"),
            ("storage_class dashboard checkpoint_size", trains, "training"),
            ("agents wait", trains and not has_guests, "training by agents"),
            ("keep_cluster", trains and self.using == "kuberay", "training on KubeRay"),
            ("address", trains and has_guests, "a federation"),
            ("guest_data", trains and at_edge, "training on KubeEdge"),
            ("weights step model use", not trains, "serving"),
            ("replicas max_replicas scale_on_requests", not (trains or at_edge), "scaled serving"),
            (
                "grpc",
                not (trains or at_edge or self.using == "kuberay"),
                "serving on plain Kubernetes",
            ),
            ("toleration node_selector secret", not at_edge, "plain Kubernetes and KubeRay"),
            ("store_secret", has_store, "an object store"),
        ):
            for name in names.split():
                if (
                    not applies
                    and (value := getattr(self, name))
                    and value != getattr(type(self), name)
                ):
                    raise JobError(f"{_flag(name)} applies only to {case}. Remove it.")


def _flag(name: str) -> str:
    return "--set" if name == "overrides" else f"--{name.replace('_', '-')}"

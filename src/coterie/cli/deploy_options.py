"""What the commands that write a deployment share: the job, its needs, and the folder."""

from __future__ import annotations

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

MIN_MEMORY_MIB = 256  # torch alone takes about as much
OutFolder = Annotated[Path, typer.Option("--out", metavar="DIR", help="The folder to write.")]
ScriptArguments = Annotated[
    list[str] | None, typer.Argument(metavar="[-- ARGS]", help="Arguments of a script.")
]


FROM = "image, volume:CLAIM/PATH, s3://... or gs://..."
_NAME = (r"[a-z0-9]([-a-z0-9.]{0,251}[a-z0-9])?", "a name of small letters, digits, '-' and '.'")
FORMS = {  # of an option's value, as a pattern and in words
    "using": ("kuberay|kubeedge", "kuberay or kubeedge"),
    "image": (r"[a-z0-9](?!.*//)[-\w./:@]*", "an image, such as registry.example/team/coterie:1"),
    "namespace": (r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?", "a name of small letters, digits and '-'"),
    "guest_data": (r"(/(?!\.\.)[^/]+){2,}", "a path in a folder of the nodes, as /srv/rows.csv"),
    **dict.fromkeys(("pull_secret", "store_secret", "storage_class"), _NAME),
}


@dataclass(frozen=True)
class DeployOptions:
    """Options for any cluster."""

    overrides: Overrides = None
    memory: Annotated[
        str, typer.Option(metavar="4Gi", help="Of an agent or server; by default it is measured.")
    ] = ""
    cpus: Annotated[
        int | None, typer.Option(min=1, help="Of an agent or server; by default it is measured.")
    ] = None
    force: Annotated[bool, typer.Option("--force", help="Replace files that you have changed.")] = (
        False
    )
    runs: RunsFolder = DEFAULT_RUNS_FOLDER

    def load_job(self, path: Path, args: Sequence[str]) -> Job:
        """The job of a file or script."""
        from coterie.cli.up import load_job_or_script

        return load_job_or_script(path, args, self.overrides or ())

    def job_needs(self, job: Job, on_gpu: bool) -> Needs:
        """Those of an agent: by the job's newest run, or else by a few steps."""

        def measure() -> Needs:
            if found := _needs_of_newest_run(job, self.runs):
                return found
            from coterie.launch.measure_needs import measure_training

            return measure_training(job)

        return self.needs(measure, on_gpu)

    def needs(self, measure: Callable[[], Needs], on_gpu: bool) -> Needs:
        """What is given; without --memory, what is measured."""
        from coterie.deploy.needs import CUDA_BYTES, Needs
        from coterie.deploy.quantities import MIB, parse_quantity

        if self.memory:
            if (num_bytes := int(parse_quantity(self.memory))) < MIN_MEMORY_MIB * MIB:
                raise JobError(
                    f"expected --memory of at least {MIN_MEMORY_MIB}Mi, found {self.memory}; "
                    "write it as 512Mi or 4Gi"
                )
            return Needs(num_bytes, self.cpus or 1, 0, "as given")
        try:
            found = measure()
        except Exception as error:  # of the user's code, whose data may be on the cluster only
            raise JobError(f"{quoted(error)}; to do without measuring, give --memory") from error
        memory_bytes = found.memory_bytes + CUDA_BYTES * on_gpu
        return replace(found, memory_bytes=memory_bytes, cores=self.cpus or found.cores)


def _needs_of_newest_run(job: Job, runs: Path) -> Needs | None:
    """Only a run of the same task counts, which is newer than its code."""
    from coterie.config.job import load_job
    from coterie.config.user_code import read_sources
    from coterie.deploy.needs import needs_of_run
    from coterie.runs.event_log import StoredEvents

    same = {"task", "script", "optimizer", "batch", "root"}
    edited_s = max((Path(job.root, name).stat().st_mtime for name in read_sources(job)), default=0)
    for folder in (each for each in runs_in(runs) if each.name.startswith(job.name)):
        with suppress(CoterieError, OSError):  # a damaged run is of no concern here
            path = folder / "job.yaml"
            is_same = load_job(path).model_dump(include=same) == job.model_dump(include=same)
            if is_same and path.stat().st_mtime >= edited_s:
                return needs_of_run(StoredEvents(folder / EVENTS_FILE), folder.name)
    return None


@dataclass(frozen=True)
class KubernetesOptions(DeployOptions):
    """What runs where, and how it gets there."""

    using: Annotated[
        str,
        typer.Option(metavar="kuberay|kubeedge", help="What the cluster has beyond Kubernetes."),
    ] = ""
    name: Annotated[str, typer.Option(help="Of the objects; by default the job's or run's.")] = ""
    namespace: Annotated[str, typer.Option(help="By default that of kubectl.")] = ""
    image: Annotated[str, typer.Option(help="That pods run: Coterie's, or built on it.")] = ""
    pull_secret: Annotated[str, typer.Option(help="The Secret for the image's registry.")] = ""
    code: Annotated[str, typer.Option(metavar="FROM", help=f"files (a ConfigMap), {FROM}")] = (
        "files"
    )
    data: Annotated[str, typer.Option(metavar="FROM", help=f"For /data: node:/PATH, {FROM}")] = (
        "image"
    )
    store_secret: Annotated[
        str, typer.Option(help="The Secret with variables for the object store.")
    ] = ""
    gpu: Annotated[bool, typer.Option("--gpu", help="A GPU for each agent or server.")] = False

    agents: Annotated[int | None, typer.Option(min=1, help="By default the job's, or 2.")] = None
    storage_class: Annotated[str, typer.Option(help="Of the volume with the run folder.")] = ""
    shared_volume: Annotated[
        bool, typer.Option("--shared-volume", help="Several nodes can mount that volume at once.")
    ] = False
    dashboard: Annotated[bool, typer.Option("--dashboard", help="Add a dashboard.")] = False
    keep_cluster: Annotated[
        bool, typer.Option("--keep-cluster", help="Train on a RayCluster that outlives the run.")
    ] = False
    address: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="At which guests reach the cluster.")
    ] = ""
    guest_data: Annotated[
        str, typer.Option(metavar="PATH", help="Of a guest's data on its edge node.")
    ] = ""

    serve: Annotated[
        bool, typer.Option("--serve", help="Serve what the job's training writes in the cluster.")
    ] = False
    weights: Annotated[str, typer.Option(metavar="FROM", help=f"The served folder: {FROM}")] = ""
    step: Annotated[str, typer.Option(metavar="best|latest|N", help="The weights to use.")] = "best"
    model: Annotated[
        str, typer.Option(metavar="MODULE:CALLABLE", help="What makes the model of a script.")
    ] = ""
    use: Annotated[
        list[str] | None, typer.Option(metavar="KEY=VALUE", help="How raw input is read.")
    ] = None
    replicas: Annotated[int | None, typer.Option(min=1, help="The fewest; by default 2.")] = None
    max_replicas: Annotated[int | None, typer.Option(min=1, help="By default 10.")] = None
    scale_on_requests: Annotated[
        bool, typer.Option("--scale-on-requests", help="Scale on waiting samples, beside CPUs.")
    ] = False

    def check(self, is_job: bool, has_guests: bool) -> None:
        """Raise JobError for a malformed value, or an option that would have no effect."""
        for name, (pattern, words) in FORMS.items():
            if (value := getattr(self, name)) and not re.fullmatch(pattern, value, re.ASCII):
                raise JobError(f"expected for {_flag(name)} {words}, found {value!r}; correct it")
        trains, at_edge = is_job and not self.serve, self.using == "kubeedge"
        has_store = any("://" in each for each in (self.code, self.data, self.weights))
        for names, applies, case in (
            ("serve overrides shared_volume", is_job, "a job"),
            ("storage_class dashboard", trains, "training"),
            ("agents", trains and not has_guests, "training by agents"),
            ("keep_cluster", trains and self.using == "kuberay", "training on KubeRay"),
            ("address", trains and has_guests, "a federation"),
            ("guest_data", trains and at_edge, "training on KubeEdge"),
            ("weights step model use", not trains, "serving"),
            ("replicas max_replicas scale_on_requests", not (trains or at_edge), "scaled serving"),
            ("store_secret", has_store, "an object store"),
        ):
            for name in names.split():
                if (
                    not applies
                    and (value := getattr(self, name))
                    and value != getattr(type(self), name)
                ):
                    raise JobError(
                        f"expected {_flag(name)} for {case} only, found another case; remove it"
                    )


def _flag(name: str) -> str:
    return "--set" if name == "overrides" else f"--{name.replace('_', '-')}"

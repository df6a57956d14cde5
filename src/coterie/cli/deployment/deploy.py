"""The `deploy` commands, which write and check files for Kubernetes and Slurm."""

from __future__ import annotations

import shlex
import shutil
import sys
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from coterie.cli.deployment.deploy_options import (
    JOB_SUFFIXES,
    DeployOptions,
    KubernetesOptions,
    OutFolder,
    ScriptArguments,
)
from coterie.cli.help_screen import Command, Group
from coterie.cli.option_groups import expand_options
from coterie.cli.output import AsJson, command_output
from coterie.errors import EXIT_FAILED, JobError

if TYPE_CHECKING:
    from coterie.runs.folder.job_runs import JobRuns

CHECK_PACKAGES = ("kubernetes_validate", "celpy", "orjson", "prometheus_client")

app = typer.Typer(
    cls=Group,
    no_args_is_help=True,
    help="Write and check deployment files for Kubernetes and Slurm.",
)


@app.command(cls=Command)
@expand_options(KubernetesOptions)
def kubernetes(
    source: Annotated[
        str,
        typer.Argument(metavar="JOB|RUN", help="A job file or script to train, or a run to serve."),
    ],
    out: OutFolder,
    options: KubernetesOptions,
    args: ScriptArguments = None,
    as_json: AsJson = False,
) -> None:
    """Write Kubernetes manifests that train a job or serve a run.

    coterie deploy kubernetes job.yaml --out k8s
    kubectl apply -k k8s
    """
    with command_output(as_json) as write_output:
        from coterie.cli.deployment.deploy_kubernetes import write_deployment
        from coterie.deploy.kubernetes.generate import INSTRUCTIONS_FILE

        files = write_deployment(source, args or (), options, out)
        lines = [
            f"Written to {out}: {', '.join(files)}",
            *files[INSTRUCTIONS_FILE].splitlines()[1:],
        ]
        write_output({"folder": str(out), "files": list(files)}, lines)


@app.command(cls=Command)
def check(
    ctx: typer.Context,
    path: Annotated[
        Path,
        typer.Argument(metavar="DIR", help="A folder that `deploy` has written, or a single file."),
    ],
    version: Annotated[
        str,
        typer.Option(
            "--kubernetes",
            metavar="1.34",
            help="The Kubernetes version to check against. Defaults to the newest known version.",
        ),
    ] = "",
    crds: Annotated[
        list[Path] | None,
        typer.Option(
            metavar="PATH",
            help="A file or folder with custom resource definitions. Can be repeated.",
        ),
    ] = None,
    nodes: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="The output of `kubectl get nodes -o yaml` or `scontrol show nodes`, to check "
            "that the requests fit on those nodes.",
        ),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Check Kubernetes manifests or a Slurm batch script, without a cluster.

    This finds runs that would leave devices unused or never start. For Kubernetes, it also checks
    schemas, references and commands.
    """
    with command_output(as_json) as write_output:
        from coterie.config.installed import require_package
        from coterie.deploy.check.report import check_folder, check_slurm
        from coterie.deploy.slurm import SCRIPT_FILE

        script = path if path.suffix == ".sbatch" else path / SCRIPT_FILE
        if script.is_file():
            report = check_slurm(script, nodes)
        else:
            for package in CHECK_PACKAGES:
                require_package(package, "coterie deploy check")
            from coterie.cli.deployment.deploy_commands import this_program

            program = this_program(ctx.find_root().command)
            report = check_folder(path, program, version, crds or (), nodes)
        write_output(asdict(report), report.describe())
        raise typer.Exit(EXIT_FAILED if report.problems else 0)


@dataclass(frozen=True)
class SlurmOptions(DeployOptions):
    """The resources to request from Slurm."""

    nodes: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=1,
            help="The number of nodes. Defaults to enough nodes for the job's agents.",
        ),
    ] = None
    gpus: Annotated[
        int,
        typer.Option(
            metavar="N", min=0, help="The number of GPUs per node. Each GPU gets one agent."
        ),
    ] = 0
    minutes: Annotated[
        int,
        typer.Option(
            metavar="N",
            min=5,
            help="Slurm's time limit in minutes. When it is reached, the run saves a checkpoint "
            "and is requeued.",
        ),
    ] = 240
    sbatch: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME=VALUE",
            help="Another option for sbatch, such as `partition=gpu`. Can be repeated.",
        ),
    ] = None


@app.command(cls=Command)
@expand_options(SlurmOptions)
def slurm(
    path: Annotated[Path, typer.Argument(metavar="JOB", help="A job file or a script.")],
    options: SlurmOptions,
    args: ScriptArguments = None,
    out: OutFolder = Path("slurm"),
    as_json: AsJson = False,
) -> None:
    """Write a Slurm batch script that trains a job on several nodes.

    coterie deploy slurm job.yaml --nodes 2 --gpus 4
    """
    with command_output(as_json) as write_output:
        from coterie.config.support import unsupported
        from coterie.deploy.output_folder import write_folder
        from coterie.deploy.plan import Choice
        from coterie.deploy.slurm import SCRIPT_FILE, Allocation, Places, slurm_files
        from coterie.launch.protect_inputs import check_outputs
        from coterie.runs.folder.job_runs import JobRuns

        is_weights = path.is_dir() or path.suffix in (".safetensors", ".gguf")
        if is_weights or not (path.exists() or path.suffix in JOB_SUFFIXES):
            raise JobError(unsupported("slurm/serving", f"{path} is not a job file or a script"))
        job = options.load_job(path, args or ())
        allocation = Allocation(options.nodes, options.gpus, options.minutes, options.sbatch or ())
        num_agents = allocation.num_agents(job)
        awaited = Choice(num_agents, "because Slurm starts them together")
        plan = options.plan(job, num_agents, options.gpus > 0, awaited)
        srun = shutil.which("srun") or ""
        places = Places(sys.executable, out.resolve(), options.runs.resolve(), Path.cwd(), srun)
        files = slurm_files(plan, allocation, places)
        if options.force:  # Without it, only generated files are replaced.
            check_outputs([out / name for name in files], [path])
        write_folder(out, lambda keys: files, (), options.force)
        lines = [
            *dict.fromkeys([*plan.describe(), *allocation.describe(plan), *_slurm_warnings(out)]),
            f"Every node must be able to read {places.folder}, {job.root} and {places.python}.",
            _describe_run(JobRuns(plan.job, out / "job.yaml", places.runs)),
            "Until this job has ended, give other jobs another --out.",
            f"The job writes its own files in {places.working_folder}, and gets the environment "
            "variables that are set when you submit it.",
            f"Check it with: coterie deploy check {shlex.quote(str(out))}",
            f"Submit it with: sbatch {shlex.quote(str(out / SCRIPT_FILE))}",
        ]
        write_output({"folder": str(out), "files": list(files)}, lines)


def _describe_run(runs: JobRuns) -> str:
    """Say whether the job will start a new run, so that the user need not wait to find out."""
    from coterie.runs.folder.run_folder import finished_summary

    folder = runs.to_continue()
    if folder is None or not folder.exists():
        return f"The run in {runs.runs} is new."
    remedy = "For a new run, add --set name=NAME."
    if finished_summary(folder, runs.job) is not None:
        return f"Warning: the run {folder} has finished, so the job will train nothing. {remedy}"
    return f"The run {folder} already exists and will be resumed. {remedy}"


def _slurm_warnings(out: Path) -> list[str]:
    """Check the written batch script, because --sbatch can contradict the plan."""
    from coterie.deploy.check.batch_script import check_batch_script
    from coterie.deploy.slurm import SCRIPT_FILE

    with suppress(JobError):  # sbatch knows more ways to write a number than the check does.
        return [f"Warning: {each}" for each in check_batch_script(out / SCRIPT_FILE, None)]
    return []

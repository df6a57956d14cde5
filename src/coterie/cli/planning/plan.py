"""The `plan`, `place` and `simulate` commands, which work on a description of a cluster."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from coterie.cli.inspection.dashboard import WithDashboard
from coterie.cli.option_groups import expand_options
from coterie.cli.output import (
    DEFAULT_RUNS_FOLDER,
    AsJson,
    AsLines,
    ClusterFile,
    Epochs,
    JobFile,
    Overrides,
    RunsFolder,
    WriteOutput,
    command_output,
    exit_with_summary,
)
from coterie.cli.planning.plan_model import ModelPlanOptions, plan_model
from coterie.errors import JobError
from coterie.launch.display.screens import showing_run

if TYPE_CHECKING:
    from coterie.config.cluster import Cluster
    from coterie.config.job import Job

JobFiles = Annotated[
    list[Path] | None, typer.Argument(metavar="JOB.yaml...", help="One or more job files.")
]
MeasureOption = Annotated[
    bool,
    typer.Option(
        "--measure",
        help="Time a training step on this machine first, and use it as the step time of speed 1.",
    ),
]
ServeOption = Annotated[
    bool,
    typer.Option(
        "--serve",
        help="Plan how the job's model would serve the cluster's requests, instead of "
        "planning training.",
    ),
]
EpsilonOption = Annotated[
    float | None,
    typer.Option(
        metavar="EPSILON",
        help="Explain what this differential privacy budget means. This needs neither a job "
        "nor a cluster.",
    ),
]


@dataclass(frozen=True)
class PlanOptions(ModelPlanOptions):
    measure: MeasureOption = False
    serve: ServeOption = False
    budget: Annotated[
        float | None,
        typer.Option(
            metavar="PRICE",
            help="Choose the machines that are worth renting for this price per hour.",
        ),
    ] = None


@expand_options(PlanOptions)
def plan(
    paths: JobFiles = None,
    cluster: Annotated[
        Path | None, typer.Option(metavar="FILE", help="The YAML file that describes the cluster.")
    ] = None,
    overrides: Overrides = None,
    options: PlanOptions = PlanOptions(),
    epsilon: EpsilonOption = None,
    as_json: AsJson = False,
) -> None:
    """Predict how a job would run on a cluster that you describe.

    The result shows the strategy, the training time, and what one more machine would gain. Several
    jobs share the machines according to their priorities.

        coterie plan job.yaml --cluster cluster.yaml
        coterie plan --model HuggingFaceTB/SmolLM2-1.7B-Instruct --agents 3 --memory 2GB
    """
    with command_output(as_json) as write_output:
        if option := options.given():
            if paths or overrides or options.measure or {options.budget, epsilon} != {None}:
                raise JobError(
                    f"{option} cannot be combined with a job file, --set, --measure, --budget or "
                    "--epsilon. Plan a language model with: coterie plan --model NAME"
                )
            model_plan = plan_model(options, cluster, options.serve)
            write_output(model_plan.as_dict(), model_plan.lines())
        elif epsilon is not None and not cluster and options == PlanOptions():
            _plan_privacy(paths or [], epsilon, overrides or [], write_output)
        elif epsilon is not None:
            raise JobError(
                "--epsilon cannot be combined with --cluster, --measure, --serve or --budget."
            )
        elif paths and cluster:
            _plan_jobs(paths, cluster, overrides or [], options, write_output)
        else:
            raise JobError(
                f"{'--cluster' if paths else 'A job file'} is missing. Run `coterie plan JOB.yaml "
                "--cluster FILE`, `coterie plan --model NAME`, or `coterie plan --epsilon 8`."
            )


def _plan_jobs(
    paths: list[Path],
    cluster: Path,
    overrides: list[str],
    options: PlanOptions,
    write_output: WriteOutput,
) -> None:
    from coterie.capacity import budget, forecast, job_allocation
    from coterie.config.cluster import load_cluster
    from coterie.config.job import load_job
    from coterie.engines.simulation import plan_and_simulate as planning
    from coterie.machine.host.doctor import check_cores
    from coterie.machine.limits.resources import achieved_cores, granted_cores

    described = load_cluster(cluster)
    jobs = [load_job(path, overrides) for path in paths]
    if options.budget is not None and (options.serve or len(jobs) > 1):
        found = "--serve" if options.serve else f"{len(jobs)} jobs"
        raise JobError(
            f"--budget plans the training of a single job, so it cannot be used with {found}."
        )
    if options.serve:
        _plan_serving(jobs, described, write_output)
        return
    if options.measure and (busy := check_cores(achieved_cores(), granted_cores())):
        problem = "this machine is busy, so the measured steps are too slow"
        write_output(None, [f"Warning: {problem}: {busy.found}; {busy.fix}"])
    loads = [planning.measure(job) if options.measure else None for job in jobs]
    if options.budget is not None:
        chosen = planning.plan_within(jobs[0], described, options.budget, loads[0])
        write_output(chosen.as_dict(), list(budget.describe_budget_plan(chosen)))
    elif len(jobs) > 1:
        allocation = planning.plan_several(jobs, described, loads)
        write_output(allocation.as_dict(), list(job_allocation.describe_allocation(allocation)))
    else:
        prediction = planning.plan(jobs[0], described, loads[0])
        write_output(prediction.as_dict(), list(forecast.describe_forecast(prediction)))


def _plan_privacy(
    paths: list[Path], epsilon: float, overrides: list[str], write_output: WriteOutput
) -> None:
    from coterie.capacity.privacy_plan import describe_privacy_plan, plan_privacy
    from coterie.config.job import load_job
    from coterie.config.privacy import Privacy
    from coterie.config.validation import validate

    if len(paths) > 1 or (overrides and not paths):
        raise JobError(
            f"--epsilon takes one job file, or none if there is no --set, but got {len(paths)}."
        )
    privacy = validate(Privacy, {"epsilon": epsilon}, "--epsilon", "privacy", "correct it")
    job = load_job(paths[0], [*overrides, f"privacy.epsilon={epsilon}"]) if paths else None
    privacy_plan = plan_privacy(job.privacy if job and job.privacy else privacy, job)
    write_output(asdict(privacy_plan), list(describe_privacy_plan(privacy_plan)))


def _plan_serving(jobs: Sequence[Job], cluster: Cluster, write_output: WriteOutput) -> None:
    from coterie.capacity.serving_plan import describe_serving_plan
    from coterie.engines.simulation.plan_and_simulate import plan_answers

    if len(jobs) > 1:
        raise JobError(f"--serve plans one job at a time, but got {len(jobs)} jobs.")
    serving_plan = plan_answers(jobs[0], cluster)
    write_output(serving_plan.as_dict(), list(describe_serving_plan(serving_plan)))


def place(
    cluster: Annotated[
        Path,
        typer.Argument(
            metavar="CLUSTER.yaml",
            help="The YAML file that describes the cluster and its requests.",
        ),
    ],
    as_json: AsJson = False,
) -> None:
    """Choose which machines of a cluster should serve its requests."""
    with command_output(as_json) as write_output:
        from coterie.capacity.request_placement import describe_placement, place_requests
        from coterie.config.cluster import load_cluster

        placement = place_requests(load_cluster(cluster))
        write_output(placement.as_dict(), list(describe_placement(placement)))


@dataclass(frozen=True)
class SimulateOptions:
    epochs: Epochs = None
    kill: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME@SECONDS",
            help="Kill a machine at this simulated time, such as `laptop-2@30`. Can be repeated.",
        ),
    ] = None
    failures: Annotated[
        bool,
        typer.Option(
            "--failures", help="Let machines fail at the rates that the cluster file gives."
        ),
    ] = False
    dashboard: WithDashboard = False


@expand_options(SimulateOptions)
def simulate(
    path: JobFile,
    cluster: ClusterFile,
    overrides: Overrides = None,
    options: SimulateOptions = SimulateOptions(),
    runs: RunsFolder = DEFAULT_RUNS_FOLDER,
    as_json: AsJson = False,
    as_lines: AsLines = False,
) -> None:
    """Simulate a job on a cluster, with real gradients in virtual time.

    coterie simulate job.yaml --cluster cluster.yaml --kill laptop-2@30
    """
    with command_output(as_json) as write_output:
        from coterie.config.cluster import load_cluster
        from coterie.config.job import load_job
        from coterie.engines.simulation import plan_and_simulate as planning

        epochs = [] if options.epochs is None else [f"until.epochs={options.epochs}"]
        job, described = load_job(path, [*epochs, *(overrides or ())]), load_cluster(cluster)
        kills = tuple(map(planning.parse_kill, options.kill or ()))
        with showing_run(write_output, options.dashboard, as_json, as_lines) as show:
            exit_code, summary = planning.simulate(
                job, described, runs, show, kills, 1.0 if options.failures else 0.0
            )
        exit_with_summary(summary, exit_code, write_output)

"""Implements `coterie plan` and `coterie simulate`."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coterie.capacity.budget import BudgetPlan, plan_budget
from coterie.capacity.forecast import Forecast, JobOutline, forecast
from coterie.capacity.job_allocation import ClusterAllocation, JobRequest, allocate_machines
from coterie.capacity.serving_plan import ServingPlan, plan_serving
from coterie.cluster.transport.control.messages import SERVER, ProbeSteps
from coterie.config.cluster import Cluster, JobStepCost, PrioritizedJob
from coterie.config.job import Job, parse_job
from coterie.config.support import unsupported
from coterie.engines.simulation.faults import Fault
from coterie.errors import JobError, format_size
from coterie.leases import check_batch
from coterie.machine.compute.torch_device import fork_random_state
from coterie.machine.limits.resources import granted_cores, memory_available_bytes
from coterie.machine.processes.signals import call_on_interrupt
from coterie.planner.cost.goodput import fit_device, sizes_to_time
from coterie.planner.cost.run_length import with_run_length
from coterie.planner.partition.pipelines import cuts_of
from coterie.rounds.coordinator.state.run_state import Run
from coterie.runs.checkpoints.checkpoint_writer import CheckpointData
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.folder.run_folder import open_run_folder
from coterie.runs.limits import INTERRUPTED
from coterie.runs.log import events
from coterie.runs.log.audit import audit
from coterie.runs.log.event_log import StoredEvents
from coterie.runs.log.event_text import Event, EventCallback
from coterie.runs.recorder import RunEnd, RunRecorder
from coterie.sync.parser import parse
from coterie.sync.strategy import Strategy
from coterie.sync.transforms import Only
from coterie.types import Layout
from coterie.world import Layer, World

if TYPE_CHECKING:
    from coterie.engines.simulation.simulation import SimulationResult
    from coterie.training.learner import ModelLearner

MEASURE_S = 0.6  # at each of two batch sizes
BYTES_PER_PARAMETER = 32  # weights, gradient, optimizer state, global parameters, messages
NUM_TENSORS = 24  # assumed for a model of which only the number of parameters is known
NEVER_S = 1e9  # a checkpoint interval for simulations, which cannot price checkpoints
MAX_SHOWN_MACHINES = 24  # larger clusters show no events of single machines
PER_MACHINE_EVENTS = ("agent", "link", "measured", "pause", "work", "pace")


def plan(job: Job, cluster: Cluster, load: JobStepCost | None = None) -> Forecast:
    """Predict the strategy, the time and the bottleneck of a job on a described cluster.

    The model is not built if the cluster file has the job's numbers of parameters and samples.
    """
    request = _job_request(on_all_machines(job, cluster), cluster, load)
    return forecast(cluster, request.build_world, request.outline)


def plan_within(
    job: Job, cluster: Cluster, budget_per_h: float, load: JobStepCost | None = None
) -> BudgetPlan:
    """Choose the machines of a described cluster that are worth their cost for a job."""
    _check_has_agents(job)
    _check_names(cluster)
    return plan_budget(cluster, _job_request(job, cluster, load), budget_per_h)


def plan_several(
    jobs: Sequence[Job], cluster: Cluster, loads: Sequence[JobStepCost | None] = ()
) -> ClusterAllocation:
    """Allocate the machines of a described cluster to several jobs."""
    names = [job.name for job in jobs]
    if duplicate := next((name for name in names if names.count(name) > 1), None):
        raise JobError(
            f"Two jobs are called {duplicate}. Name each job once, or rename one of them in its "
            "file."
        )
    _check_names(cluster)
    paired = zip(jobs, loads or [None] * len(jobs), strict=True)
    return allocate_machines(cluster, [_job_request(job, cluster, load) for job, load in paired])


def _job_request(job: Job, cluster: Cluster, load: JobStepCost | None) -> JobRequest:
    """Describe a job for the allocation of machines."""
    known = cluster.for_job(job.name).task
    strategy = _requested_strategy(job)
    selects_parameters = strategy is not None and any(
        isinstance(transform, Only) for transform in strategy.transforms
    )
    allows_timed = job.script is None
    can_scale_steps = True
    if known.parameters is not None and known.samples is not None and not selects_parameters:
        layout = approximate_layout(int(known.parameters))
        num_train = known.samples
    else:
        learner = build_learner(job)
        layout, num_train = learner.layout, learner.task.num_train
        ready = learner.ready()
        allows_timed &= not (ready.needs_closure or ready.fixed_rounds)
        can_scale_steps = ready.can_scale_steps
    check_batch(job.batch, num_train)
    chain = load.chain if load else measure_stages(job)

    def world_of(other: Cluster, on: Sequence[str] | None = None) -> World:
        world = other.for_job(job.name).world(job.batch, num_train, layout.size, load, on)
        world = with_run_length(world, job.until, job.has_patience)
        world = replace(world, allows_timed=allows_timed, can_scale_steps=can_scale_steps)
        world = replace(world, trades_quality=job.trade_quality)
        return replace(world, chain=chain, use_all=job.agents.use_all)

    claim = cluster.tasks.get(job.name, PrioritizedJob())
    return JobRequest(
        job.name, claim.priority, JobOutline(layout, job.until, strategy, job.exact), world_of
    )


def approximate_layout(num_values: int) -> Layout:
    """Return a plausible layout with this many parameters, for per-tensor strategies.

    >>> approximate_layout(250).shapes[:2], approximate_layout(250).size
    (((3, 3), (3, 3)), 250)
    """
    side = math.isqrt(num_values // NUM_TENSORS)
    num_remaining = num_values - NUM_TENSORS * side**2
    shapes: tuple[tuple[int, ...], ...] = ((side, side),) * NUM_TENSORS if side else ()
    shapes = (*shapes, (num_remaining,)) if num_remaining else shapes
    return Layout(tuple(f"part-{number}" for number in range(len(shapes))), shapes)


def _requested_strategy(job: Job) -> Strategy | None:
    return None if job.strategy == "auto" else parse(job.strategy)


def measure_stages(job: Job) -> tuple[Layer, ...]:
    """Measure the cost of each stage, if the job's strategy is a pipeline."""
    return measure(job, seconds=0.0).chain if cuts_of(_requested_strategy(job)) else ()


def measure(job: Job, seconds: float = MEASURE_S) -> JobStepCost:
    """Time the job's training step on this machine at two batch sizes, as agents do."""
    from coterie.rounds.agents.profiling.speed import probe_steps
    from coterie.rounds.agents.runtime import effects

    sizes = sizes_to_time(job.batch)
    cuts = cuts_of(_requested_strategy(job))
    order = ProbeSteps(batch_sizes=sizes, seconds=seconds, cuts=cuts)
    with _torch_threads(max(1, int(granted_cores()))):
        probe = probe_steps(build_learner(job), order)
        answer: Any = None
        while True:
            try:
                effect = probe.send(answer)
            except StopIteration as end:
                probed = end.value
                break
            answer = effect.run() if isinstance(effect, effects.Compute) else time.monotonic()
    device = fit_device("this machine", probed.timings)
    chain = tuple(Layer(*figures) for figures in probed.chain)
    return JobStepCost(device.overhead_s, device.per_sample_s, probed.bytes_per_sample, chain)


def simulate(
    job: Job,
    cluster: Cluster,
    runs: Path,
    show: EventCallback,
    kills: Sequence[tuple[str, float]] = (),
    failure_rate_factor: float = 0.0,
) -> RunEnd:
    """Run a job on a described cluster in virtual time, and record it in a run folder.

    `kills` lists machines with the virtual seconds at which they are killed. With a
    `failure_rate_factor`, machines also fail at random, that many times as often as described.
    """
    from coterie.engines.simulation.simulation import ClusterSimulation

    job, cluster = on_all_machines(job, cluster), cluster.for_job(job.name)
    learner = build_learner(job)
    _check_memory(cluster.num_machines, learner.layout.size)
    world = cluster.world(job.batch, learner.task.num_train, learner.layout.size)
    world = replace(world, chain=measure_stages(job))
    faults = _faults(kills, cluster, world)
    hidden_kinds = PER_MACHINE_EVENTS if cluster.num_machines > MAX_SHOWN_MACHINES else ()
    with (
        open_run_folder(job, runs, None) as folder,
        _SimulationRecorder(folder, show, hidden_kinds) as run,
        _torch_threads(1),  # simulated agents take turns on small batches
        fork_random_state(),
        call_on_interrupt(run.interrupt),
    ):
        run.start(_start_event(job, world))
        simulation = ClusterSimulation(job, learner.setup, (cluster, world), faults, run.on_event)
        if failure_rate_factor:
            simulation.enable_failures(failure_rate_factor)
        state = run.state = simulation.coordinator.run
        result = simulation.run(limit_s=float("inf"))
        run.now_s = result.seconds
        if result.checkpoints:
            run.save(_with_few_states(result.checkpoints[-1]), wait=True)
        for text in _missed_kills(kills, result.seconds):
            run.warn(text)
        reason = state.stop_reason or state.reached_limit()
        return run.finish(reason, _summary(result, folder), state.failure)


class _SimulationRecorder(RunRecorder):
    """Records a simulated run in virtual time, and passes on a request to stop."""

    def __init__(self, folder: Path, show: EventCallback, hidden_kinds: Sequence[str]) -> None:
        self.now_s = 0.0
        self.state: Run | None = None
        super().__init__(
            folder,
            show=lambda event: None if event["kind"] in hidden_kinds else show(event),
            clock=lambda: self.now_s,
        )

    def on_event(self, now_s: float, event: Event) -> None:
        """Log an event of the simulation. Its checkpoints are skipped, as only the last is kept."""
        self.now_s = now_s
        if event["kind"] != "checkpoint":
            self.write(**{key: event[key] for key in event if key not in ("seq", "time_s")})
        self.poll_requests()
        if self.state is not None and self.is_interrupted:
            self.state.stop_reason = self.state.stop_reason or INTERRUPTED


def _with_few_states(data: CheckpointData) -> CheckpointData:
    """Drop the states of all but the first machines. On a resume, the others copy one of these."""
    omitted = sorted(name for name in data.files if name.startswith("state/"))[MAX_SHOWN_MACHINES:]
    return replace(
        data, files={name: data.files[name] for name in data.files if name not in omitted}
    )


def _summary(result: SimulationResult, folder: Path) -> events.Summary:
    counts = audit(StoredEvents(folder / EVENTS_FILE))
    outcome: dict[str, Any] = next(
        (e for e in reversed(result.events) if e["kind"] == "outcome"), {}
    )
    return events.Summary(
        **result.summary,
        predicted_per_s=outcome.get("predicted_per_s"),
        achieved_per_s=outcome.get("achieved_per_s"),
        samples_lost=counts.num_lost,
        samples_repeated=counts.num_repeated,
    )


@contextmanager
def _torch_threads(num: int) -> Iterator[None]:
    """Use this number of torch threads within the block."""
    import torch

    before = torch.get_num_threads()
    torch.set_num_threads(num)
    try:
        yield
    finally:
        torch.set_num_threads(before)


def on_all_machines(job: Job, cluster: Cluster) -> Job:
    """Return the job with one agent per machine, without settings for local agents."""
    _check_has_agents(job)
    _check_names(cluster)
    data = job.model_dump(by_alias=True, mode="json")
    kept = {key: data["agents"][key] for key in ("join_timeout_s", "use_all")}
    # The agents are remote, so that the job can use the names of the cluster's machines.
    data["agents"] = {"local": 0, "remote": cluster.num_machines, **kept}
    return parse_job({**data, "baselines": [], "drill": None, "checkpoint_every_s": NEVER_S})


def _check_has_agents(job: Job) -> None:
    if job.federation is not None:
        raise JobError(unsupported("federation/train"))


def _check_names(cluster: Cluster) -> None:
    if SERVER in (machine.name for machine in cluster.machines):
        raise JobError(
            f"A machine is called {SERVER}, which is reserved for the parameter server. Rename it."
        )


def build_learner(job: Job) -> ModelLearner:
    """Build the job's model, data and optimizer."""
    from coterie.training.job_setup import setup_from_job
    from coterie.training.learner import ModelLearner

    return ModelLearner(setup_from_job(job, "cpu"))


def _check_memory(num_agents: int, num_values: int) -> None:
    needed_bytes = num_agents * num_values * BYTES_PER_PARAMETER
    free_bytes = memory_available_bytes()
    if needed_bytes > free_bytes:
        raise JobError(
            f"Simulating {num_agents:,} agents with {num_values:,} parameters each needs about "
            f"{format_size(needed_bytes, 'GB')} of memory, but only "
            f"{format_size(free_bytes, 'GB')} are free. Simulate fewer machines or a smaller model."
        )


def _faults(
    kills: Sequence[tuple[str, float]], cluster: Cluster, world: World
) -> tuple[Fault, ...]:

    names = {device.name for device in world.devices}
    for name, _ in kills:
        if name not in names:
            known = ", ".join(sorted(names)[:3])
            raise JobError(
                f"--kill names {name!r}, which is not a machine of the cluster. Name one such as "
                f"{known}."
            )
    return tuple(Fault(name, at_s, cluster.restart_s) for name, at_s in kills)


def _missed_kills(kills: Sequence[tuple[str, float]], end_s: float) -> Iterator[str]:
    """Yield a warning for each kill that was scheduled after the end of the run.

    >>> print(*_missed_kills([("pi-2", 20.0), ("pi-3", 4.0)], 8.04))
    pi-2 was not killed at 20 s, because the run ended after 8.0 s. Choose an earlier time.
    """
    for name, at_s in kills:
        if at_s >= end_s:
            yield (
                f"{name} was not killed at {at_s:,g} s, because the run ended after {end_s:.1f} "
                "s. Choose an earlier time."
            )


def _start_event(job: Job, world: World) -> events.Run:
    return events.Run(
        agents=len(world.devices),
        batch=job.batch,
        num_train=world.num_train,
        strategy=job.strategy,
        until=job.until,
        simulated=True,
    )


def parse_kill(text: str) -> tuple[str, float]:
    """Parse NAME@SECONDS into a machine and the virtual time at which it is killed.

    >>> parse_kill("pi-3@12.5")
    ('pi-3', 12.5)
    """
    name, separator, seconds = text.rpartition("@")
    try:
        at_s = float(seconds)
    except ValueError:
        at_s = -1.0
    if not (name and separator and 0 <= at_s < float("inf")):
        raise JobError(f"--kill takes NAME@SECONDS, such as pi-3@12.5, but it got {text!r}.")
    return name, at_s


def plan_answers(job: Job, cluster: Cluster) -> ServingPlan:
    """Plan how a cluster serves a job's model. Raise JobError if it cannot."""
    model = build_learner(job).model
    model_bytes = sum(values.nbytes for values in model.state_dict().values())
    return plan_serving(cluster, model_bytes, measure(job, seconds=0.0).chain)

"""Derives the ranks, the batch and the sizes of a training once, for every kind of cluster."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from coterie.config.data_paths import data_paths
from coterie.config.job import Job, dump_job
from coterie.deploy.cluster_job import cluster_job, min_agents
from coterie.deploy.needs import (
    COORDINATOR_BYTES,
    GIB,
    MIB,
    STATE_BYTES,
    TORCH_BYTES,
    Needs,
    StageNeeds,
    format_bytes,
    rounded,
)
from coterie.errors import JobError
from coterie.rounds.coordinator.state.planning import uses_server
from coterie.sync.parser import parse
from coterie.sync.real_ranks import unsupported_transform

LIBRARY_BYTES = 512 * MIB  # of a process with torch and Transformers
NUM_SPLIT_COPIES = 3  # A split run also stores two snapshots and the best weights.


@dataclass(frozen=True)
class Choice:
    """A number of the plan, and a clause that says why it was chosen."""

    value: int
    reason: str


@dataclass(frozen=True)
class Plan:
    """What a training requests from a cluster. All generated files are written from it."""

    job: Job  # A script's `ranks` is set.
    needs: Needs  # of each agent
    num_agents: int
    num_awaited: Choice  # the agents for which each start waits
    checkpoint_bytes: Choice
    coordinator_bytes: Choice
    volume_bytes: Choice

    @property
    def limit_bytes(self) -> int | None:
        """The `--memory` of a stage, which would otherwise plan with more than it requested."""
        return self.needs.limit_bytes if isinstance(self.needs, StageNeeds) else None

    def job_text(self, root: str, on_ray: bool = False) -> str:
        """Return the job file for a cluster that has the code at `root`."""
        if not on_ray and (self.job.engine.env or self.job.engine.secrets):
            raise JobError(
                "`engine.env` and `engine.secrets` apply only to Ray. Remove them, and set the "
                "variables with --secret on Kubernetes, or in the shell that runs sbatch."
            )
        job = cluster_job(self.job, root, self.num_awaited.value, on_ray, self.limit_bytes)
        return dump_job(job)

    def describe(self) -> Iterator[str]:
        """Yield a line for each decision, with its reason."""
        members = "Agents" if self.job.federation is None else "Guests"
        yield f"{members}: {self.num_agents}, each with {self.needs.describe()}."
        if self.job.federation is None:
            awaited = self.num_awaited
            yield f"Start: the run waits for {awaited.value} of them, {awaited.reason}."
            yield from _describe_batch(self.job, self.num_agents)
        for name, size in (
            ("Checkpoint size", self.checkpoint_bytes),
            ("Coordinator memory", self.coordinator_bytes),
            ("Disk space", self.volume_bytes),
        ):
            yield f"{name}: {format_bytes(size.value)}, {size.reason}."
        for problem in agent_problems(self.job, self.num_agents, self.num_awaited.value):
            yield f"Warning: {problem}"


def plan_training(
    job: Job,
    needs: Needs,
    num_agents: int,
    awaited: Choice | None = None,
    checkpoint_bytes: int | None = None,
) -> Plan:
    """Plan a run that gives the result of `num_agents` local agents.

    Raises:
        JobError: If the job cannot run with these numbers of agents.
    """
    if job.script is not None:
        job = job.model_copy(update={"ranks": job.ranks or num_agents})
    least = needs.num_stages if isinstance(needs, StageNeeds) else min_agents(job)
    least = num_agents if job.deterministic else least
    if awaited and not least <= awaited.value <= num_agents:
        raise JobError(
            f"This run cannot start with {awaited.value} of its {num_agents} agents. Set --wait to "
            f"at least {least} and at most {num_agents}."
        )
    awaited = awaited or _awaited(job, num_agents, least)
    checkpoint = _checkpoint(needs, num_agents, checkpoint_bytes)
    coordinator = _coordinator(job, needs, num_agents, checkpoint.value)
    volume = _volume(job, needs, checkpoint.value)
    return Plan(job, needs, num_agents, awaited, checkpoint, coordinator, volume)


def agent_problems(job: Job, num_agents: int, num_awaited: int) -> Iterator[str]:
    """Yield the reasons why a run would never start, or would leave some of its agents unused."""
    if num_awaited > num_agents:
        yield (
            f"The run waits for {num_awaited} agents, but gets only {num_agents}, so it never "
            "starts. Generate the files again with the number of agents that you want."
        )
    if not may_have_real_ranks(job):
        return
    num_ranks = job.ranks or num_awaited
    other_mode = "If its agents share batches, add --set script_mode=shared-batches."
    if num_ranks < num_agents:
        yield (
            f"With real ranks, the script's world size of {num_ranks} leaves "
            f"{num_agents - num_ranks} of {num_agents} agents unused. Generate the files with "
            f"--set ranks={num_agents}, or with fewer agents. {other_mode}"
        )
    elif num_awaited < num_agents:
        yield (
            f"Real ranks are placed once {num_awaited} of {num_agents} agents have joined, which "
            f"leaves the others unused. Generate the files again without --wait. {other_mode}"
        )


def may_have_real_ranks(job: Job) -> bool:
    """Return whether a job may have real ranks. Only running its script can settle that."""
    if job.script is None or job.script_mode == "shared-batches":
        return False
    return not unsupported_transform(job.strategy)


def _awaited(job: Job, num_agents: int, least: int) -> Choice:
    if may_have_real_ranks(job):
        return Choice(num_agents, "because a script may have real ranks, which start together")
    if job.deterministic:
        return Choice(num_agents, "because it is deterministic")
    if job.agents.use_all:
        return Choice(num_agents, "because `agents.use_all` is set")
    return Choice(least, "which are the fewest that can train, and any others join later (--wait)")


def _describe_batch(job: Job, num_agents: int) -> Iterator[str]:
    if job.script is None:
        yield f"Global batch size: {job.batch}, as `batch` says, for any number of agents."
        return
    reason = "one for each agent" if job.ranks == num_agents else "as `ranks` says"
    yield f"Ranks: {job.ranks}, {reason}. A resumed run must keep this number (--set ranks=N)."
    text = f"Global batch size: {job.ranks} times the script's batch size"
    if job.script_mode == "real-ranks":
        yield f"{text}, as under torchrun."
    else:
        yield f"{text} if it is written for torchrun. Otherwise, the agents share its batches."


def _checkpoint(needs: Needs, num_agents: int, given_bytes: int | None) -> Choice:
    if given_bytes:
        return Choice(given_bytes, "as given")
    assumed = "because the model was not measured (--checkpoint-size)"
    if isinstance(needs, StageNeeds):
        reason = "for all shards" if needs.model_bytes else f"assumed to fill all stages, {assumed}"
        return Choice(needs.state_bytes, reason)
    if needs.snapshot_bytes:
        return Choice(needs.snapshot_bytes, needs.basis)
    if not needs.model_bytes:
        num_bytes = rounded(max(needs.memory_bytes - TORCH_BYTES, 1) / 3)
        return Choice(num_bytes, f"assumed from the memory of one agent, {assumed}")
    state_bytes = needs.model_bytes // 4 * STATE_BYTES
    reason = "for the weights and each agent's optimizer state"
    return Choice(needs.model_bytes + num_agents * state_bytes, reason)


def _coordinator(job: Job, needs: Needs, num_agents: int, checkpoint_bytes: int) -> Choice:
    if job.federation is not None:
        num_bytes = needs.memory_bytes + 2 * num_agents * needs.model_bytes
        return Choice(num_bytes, "to evaluate the model and hold an update from each guest")
    if isinstance(needs, StageNeeds):
        return Choice(rounded(needs.coordinating_bytes), "to send shards and batches to the stages")
    num_bytes = COORDINATOR_BYTES + checkpoint_bytes
    reason = "for its processes and a checkpoint"
    if needs.snapshot_bytes:
        num_bytes += checkpoint_bytes
        reason += ", which it keeps while the next one arrives"
    if data_paths(job) or job.share_data or job.track:
        num_bytes += LIBRARY_BYTES
        reason += ", and the libraries for the job's data or trackers"
    if job.strategy != "auto" and uses_server(parse(job.strategy)):
        num_bytes += TORCH_BYTES
        reason += ", and a parameter server"
    return Choice(rounded(num_bytes), reason)


def _volume(job: Job, needs: Needs, checkpoint_bytes: int) -> Choice:
    num_copies = job.keep_checkpoints + 1
    reason = f"for the logs and {num_copies} checkpoints"
    if isinstance(needs, StageNeeds):
        num_copies += NUM_SPLIT_COPIES
        reason += ", two snapshots and the best weights"
    elif needs.model_bytes:
        num_copies *= 2
        reason += " of up to twice as many agents"
    if job.script is not None:
        num_copies += 1
        reason += ", and the size of one more for the script's own files"
    return Choice(rounded(GIB + num_copies * checkpoint_bytes, GIB), reason)

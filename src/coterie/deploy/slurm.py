"""Generates the files of `coterie deploy slurm`."""

from __future__ import annotations

import hashlib
import math
import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

from coterie.config.job import Job
from coterie.config.support import unsupported
from coterie.deploy.cluster_job import count_agents
from coterie.deploy.needs import MIB, format_bytes
from coterie.deploy.plan import Plan
from coterie.errors import JobError

SCRIPT_FILE = "train.sbatch"
SAVE_S = 120  # before the time limit


@dataclass(frozen=True)
class Allocation:
    """The resources to request from Slurm."""

    nodes: int | None = None
    gpus: int = 0  # per node
    minutes: int = 240
    options: Sequence[str] = ()  # additional sbatch options

    def num_agents(self, job: Job) -> int:
        """Return the number of agents, which fill whole nodes."""
        per_node = max(1, self.gpus)
        wanted = self.nodes and self.nodes * per_node
        return per_node * math.ceil(count_agents(job, wanted) / per_node)

    def node_bytes(self, plan: Plan) -> int:
        """Return the memory of a node. Slurm gives all nodes what the coordinator's node needs."""
        return max(1, self.gpus) * plan.needs.memory_bytes + plan.coordinator_bytes.value

    @property
    def sets_memory(self) -> bool:
        """Whether the user's own options request the memory."""
        return any(re.match(r"(--)?mem(=|-per-)", each) for each in self.options)

    def describe(self, plan: Plan) -> Iterator[str]:
        """Say what each node must have, and why."""
        memory = format_bytes(self.node_bytes(plan))
        yield (
            f"Nodes: {plan.num_agents // max(1, self.gpus)}, each with {memory} of memory for its "
            "agents and the coordinator, because Slurm allocates the same amount on every node."
        )
        if self.gpus and metadata.version("torch").endswith("+cpu"):
            yield (
                "Warning: this environment has PyTorch for CPUs, so the agents will fail. Install "
                "a build for your GPUs before you submit the job."
            )


@dataclass(frozen=True)
class Places:
    """Absolute paths, which all nodes share."""

    python: str
    folder: Path  # holds the job file and the keys
    runs: Path
    working_folder: Path  # against which the job resolves relative paths
    srun_path: str = ""


def slurm_files(plan: Plan, allocation: Allocation, places: Places) -> dict[str, str]:
    """Return the batch script and its job file, by name."""
    job = plan.job
    if job.federation is not None:
        raise JobError(unsupported("federation/cluster"))
    directives = [f"--job-name={job.name}", *_directives(plan, allocation)]
    variables = {**vars(places), "code": job.root, "memory_bytes": plan.limit_bytes or ""}
    variables["device"] = "cuda" if allocation.gpus else ""
    job_text = plan.job_text(job.root)
    variables["job_digest"] = hashlib.sha256(job_text.encode()).hexdigest()[:16]
    lines = [
        "#!/bin/bash",
        *(f"#SBATCH {each}" for each in directives),
        "",
        *(f"{name}={_quoted(str(value))}" for name, value in variables.items()),
        Path(__file__).with_name("slurm_body.sh").read_text(),
    ]
    return {SCRIPT_FILE: "\n".join(lines), "job.yaml": job_text}


def _directives(plan: Plan, allocation: Allocation) -> Iterator[str]:
    per_node = max(1, allocation.gpus)
    memory_bytes = allocation.node_bytes(plan)
    yield from (f"--nodes={plan.num_agents // per_node}", f"--ntasks-per-node={per_node}")
    yield f"--cpus-per-task={plan.needs.cores}"
    if not allocation.sets_memory:  # sbatch rejects --mem beside --mem-per-cpu or --mem-per-gpu.
        yield f"--mem={math.ceil(memory_bytes / MIB)}M"
    if allocation.gpus:
        yield f"--gpus-per-node={allocation.gpus}"
    yield from (f"--time={allocation.minutes}", f"--signal=B:USR1@{SAVE_S}")
    yield from ("--requeue", "--no-kill", "--open-mode=append", "--output=%x-%j.log")
    for option in allocation.options:
        found = re.fullmatch(r'(?:--)?([a-z][-a-z]+)(?:=([^"\\]+))?', option)
        if not found or not option.isprintable():
            raise JobError(
                f"{option!r} is not valid for --sbatch. Give a long option such as partition=gpu, "
                "without double quotes or backslashes."
            )
        yield f'--{found[1]}="{found[2]}"' if found[2] else f"--{found[1]}"


def _quoted(text: str) -> str:
    if not text.isprintable():
        raise JobError(
            f"The path {text!r} has a line break or another control character. Rename it."
        )
    return shlex.quote(text)

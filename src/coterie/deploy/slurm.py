"""Generates the files of `coterie deploy slurm`."""

from __future__ import annotations

import math
import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from coterie.config.job import Job, dump_job
from coterie.config.support import unsupported
from coterie.deploy.cluster_job import (
    cluster_job,
    count_agents,
    count_awaited,
    memory_limit_bytes,
)
from coterie.deploy.needs import MIB, Needs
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


@dataclass(frozen=True)
class Places:
    """Absolute paths, which all nodes share."""

    python: str
    folder: Path  # holds the job file and the keys
    runs: Path


def slurm_files(job: Job, needs: Needs, allocation: Allocation, places: Places) -> dict[str, str]:
    """Return the batch script and its job file, by name."""
    if job.federation is not None:
        raise JobError(unsupported("federation/cluster"))
    num_agents = allocation.num_agents(job)
    limit_bytes = memory_limit_bytes(needs)
    num_nodes = num_agents // max(1, allocation.gpus)
    directives = [f"--job-name={job.name}", *_directives(needs, allocation, num_nodes)]
    variables = {**vars(places), "code": job.root, "memory_bytes": limit_bytes or ""}
    lines = [
        "#!/bin/bash",
        *(f"#SBATCH {each}" for each in directives),
        "",
        *(f"{name}={_quoted(str(value))}" for name, value in variables.items()),
        Path(__file__).with_name("slurm_body.sh").read_text(),
    ]
    num_awaited = count_awaited(job, needs, num_agents)
    job_text = dump_job(cluster_job(job, job.root, num_awaited, memory_bytes=limit_bytes))
    return {SCRIPT_FILE: "\n".join(lines), "job.yaml": job_text}


def _directives(needs: Needs, allocation: Allocation, num_nodes: int) -> Iterator[str]:
    per_node = max(1, allocation.gpus)
    memory_bytes = per_node * needs.memory_bytes + needs.coordinator_bytes(num_nodes * per_node)
    yield from (f"--nodes={num_nodes}", f"--ntasks-per-node={per_node}")
    yield from (f"--cpus-per-task={needs.cores}", f"--mem={math.ceil(memory_bytes / MIB)}M")
    if allocation.gpus:
        yield f"--gpus-per-node={allocation.gpus}"
    yield from (f"--time={allocation.minutes}", f"--signal=B:USR1@{SAVE_S}")
    yield from ("--requeue", "--no-kill", "--open-mode=append", "--output=%x-%j.log")
    for option in allocation.options:
        found = re.fullmatch(r'(?:--)?([a-z][-a-z]+)(?:=([^"\\]+))?', option)
        if not found or not option.isprintable():
            raise JobError(
                f"{option!r} is not valid for --sbatch. Give a long option such as partition=gpu."
            )
        yield f'--{found[1]}="{found[2]}"' if found[2] else f"--{found[1]}"


def _quoted(text: str) -> str:
    if not text.isprintable():
        raise JobError(
            f"The path {text!r} has a line break or another control character. Rename it."
        )
    return shlex.quote(text)

"""Adapts a job to a cluster that starts its agents."""

from __future__ import annotations

from coterie.config.job import Job, parse_job
from coterie.config.support import unsupported
from coterie.config.task_specs import MultiSpec
from coterie.errors import JobError
from coterie.sync.parser import parse

JOIN_TIMEOUT_S = 86_400.0  # Nodes may first have to start or become free.


def count_agents(job: Job, wanted: int | None) -> int:
    """Return the number of agents to start, or raise `JobError` if the job needs more."""
    least = min_agents(job)
    num_agents = wanted or job.agents.num_requested or max(least, 2)
    if num_agents < least:
        subject = "`task.stages`" if job.strategy == "auto" else f"The strategy {job.strategy}"
        raise JobError(
            f"{subject} needs at least {least} agents, not {num_agents}. Request more agents."
        )
    return num_agents


def min_agents(job: Job) -> int:
    """Return the fewest agents that the job's strategy or its number of stages needs."""
    if job.strategy != "auto":
        return parse(job.strategy).min_members
    return getattr(job.task, "stages", None) or 1


def cluster_job(
    job: Job, root: str, num_awaited: int, on_ray: bool = False, memory_bytes: int | None = None
) -> Job:
    """Remove a job's local settings, and make it start once `num_awaited` agents have joined."""
    if isinstance(job.task, MultiSpec) and not isinstance(job.task.place, str):
        raise JobError(unsupported("deploy/task.place"))
    data = job.model_dump(by_alias=True, mode="json")
    data.update(root=root, keys_folder=None)
    if job.federation is not None:
        return parse_job(data)
    agents = {"local": num_awaited} if on_ray else {"local": 0, "remote": num_awaited}
    data["agents"] = {**agents, "use_all": job.agents.use_all, "join_timeout_s": JOIN_TIMEOUT_S}
    data["agents"]["memory"] = memory_bytes
    ray = {"kind": "ray", "most": "all", "env": job.engine.env, "secrets": job.engine.secrets}
    # The head's working folder has only what the user has deployed.
    data["engine"] = {**ray, "inputs": ["."]} if on_ray else {}
    del data["listen"], data["drill"]
    return parse_job(data)

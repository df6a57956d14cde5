"""A job as it runs where a cluster starts its agents."""

from __future__ import annotations

from coterie.config.job import Job, parse_job
from coterie.config.support import unsupported
from coterie.config.task_specs import MultiSpec
from coterie.errors import JobError
from coterie.sync.parser import parse

JOIN_TIMEOUT_S = 86_400.0  # nodes may have to be started, or become free


def count_agents(job: Job, wanted: int | None) -> int:
    """How many agents to start; JobError if that is too few or too many for the job."""
    least = min_agents(job)
    num_agents = wanted or job.agents.num_requested or max(least, 2)
    if num_agents < least:
        raise JobError(
            f"expected at least {least} agents for {job.strategy}, found {num_agents}; take more"
        )
    return num_agents


def min_agents(job: Job) -> int:
    """The fewest with which its strategy works."""
    return 1 if job.strategy == "auto" else parse(job.strategy).min_members


def cluster_job(job: Job, root: str, num_awaited: int, on_ray: bool = False) -> Job:
    """The job without what concerns this machine; it begins once so many agents have come."""
    if isinstance(job.task, MultiSpec) and not isinstance(job.task.place, str):
        raise JobError(unsupported("deploy/task.place"))
    data = job.model_dump(by_alias=True, mode="json") | {"root": root, "keys_folder": None}
    if job.federation is not None:
        return parse_job(data)
    agents = {"local": num_awaited} if on_ray else {"local": 0, "remote": num_awaited}
    data["agents"] = {**agents, "use_all": job.agents.use_all, "join_timeout_s": JOIN_TIMEOUT_S}
    data["engine"] = {"kind": "ray", "most": "all"} if on_ray else {}
    del data["listen"], data["drill"]
    return parse_job(data)

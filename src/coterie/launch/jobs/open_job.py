"""Changes a job so that other machines can join its run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from coterie.config.job import Job, parse_job
from coterie.config.user_code import MAX_SHIPPED_BYTES, read_sources
from coterie.errors import JobError
from coterie.machine.compute.devices import visible_gpus
from coterie.machine.network.addresses import (
    LOOPBACK_HOSTS,
    format_host_port,
    host_of,
    is_wildcard,
    listen_on,
    split_host_port,
)
from coterie.machine.network.interfaces import reachable_hosts

ONE_DAY_S = 86_400.0  # The default time to wait for remote agents.
# With these keys, a resumed run has the address of its invitation and offers no more than before.
INVITATION_KEYS = (
    *("listen", "share_data", "agents.ship", "agents.key_minutes", "agents.remote"),
    *("agents.start_early", "agents.share_evaluation"),
    *("engine.inputs", "engine.env", "engine.secrets"),
)


@dataclass(frozen=True)
class OpenSettings:
    """How `coterie up` opens a job to other machines."""

    listen: str
    invite: bool
    has_local_agents: bool
    wait: int  # the number of remote agents with which training starts
    ship: bool
    key_minutes: float | None

    def agent_keys(self) -> list[str]:
        """Return the keys that these settings set, which a resumed run does not inherit."""
        is_set = {"remote": self.wait > 1, "ship": self.ship, "key_minutes": self.key_minutes}
        return [f"agents.{key}" for key, value in is_set.items() if value]

    def open(self, job: Job, source: str) -> Job:
        """Return the job with remote agents and an address that they can reach."""
        data = job.model_dump(by_alias=True)
        agents = data["agents"]
        agents["remote"] = max(agents["remote"], self.wait)
        agents["ship"] = agents["ship"] or self.ship
        agents["invited"] = None
        if self.key_minutes is not None:
            agents["key_minutes"] = self.key_minutes
        if not self.has_local_agents:
            agents |= {"local": 0, "speeds": None, "spares": 0}
        if "join_timeout_s" not in job.agents.model_fields_set:
            agents["join_timeout_s"] = ONE_DAY_S
        default_address = inviting_address if self.invite else reachable_address
        data["listen"] = self.listen or default_address(job.listen)
        return parse_job(data, source)


def is_overridden(key: str, overrides: Sequence[str]) -> bool:
    return any(each.partition("=")[0].strip() == key for each in overrides)


def reachable_address(listen: str) -> str:
    """Replace a loopback or wildcard host with this machine's network address."""
    host, port = split_host_port(listen)
    if host in LOOPBACK_HOSTS or is_wildcard(host):
        return format_host_port(reachable_hosts()[0], port)
    return listen


def can_ship(job: Job) -> bool:
    """Return whether a job has code of its own, and that code is small enough to send."""
    return 0 < sum(map(len, read_sources(job).values())) <= MAX_SHIPPED_BYTES


def inviting_job(
    job: Job, overrides: Sequence[str], has_local_agents: bool = True, offers_files: bool = True
) -> Job:
    """Return the job as `--invite` runs it, or without `offers_files` as `--listen` does.

    The keys named in `overrides` keep their values.
    """
    option = "--invite" if offers_files else "--listen"
    if job.engine.kind != "local":
        raise JobError(f"A run on Ray gets its machines from the cluster. Remove {option}.")
    listen = job.listen if is_overridden("listen", overrides) else inviting_address(job.listen)
    if job.federation is not None:
        return job.model_copy(update={"listen": listen})
    data = job.model_dump(by_alias=True)
    agents = data["agents"]
    if not has_local_agents:
        agents |= {"local": 0, "speeds": None, "spares": 0}
    num_local = max(1, len(visible_gpus())) if agents["local"] == "auto" else agents["local"]
    num_stages = getattr(job.task, "stages", None) or 1
    if not agents["remote"]:
        agents.setdefault("start_early", True)
    agents.setdefault("share_evaluation", True)
    agents["remote"] = max(1, agents["remote"], num_stages - num_local)
    if offers_files and not is_overridden("agents.ship", overrides):
        agents["ship"] = agents["ship"] or can_ship(job)
    # The job file of an earlier run sets every key, so a short time-out there is not a choice.
    if not is_overridden("agents.join_timeout_s", overrides):
        agents["join_timeout_s"] = max(agents["join_timeout_s"], ONE_DAY_S)
    if offers_files:
        data["share_data"] = job.share_data is not False
        agents["invited"] = True
    return parse_job(data | {"listen": listen}, f"The job with {option}")


def inviting_again(job: Job, before: Job, overrides: Sequence[str], has_local_agents: bool) -> Job:
    """Return a resumed job with the invitation of its run, except for the keys in `overrides`."""
    data = job.model_dump(by_alias=True)
    earlier = before.model_dump(by_alias=True)
    for key in INVITATION_KEYS:
        if not is_overridden(key, overrides):
            name = key.rpartition(".")[2]
            _section(data, key)[name] = _section(earlier, key).get(name)
    if job.share_data is False:  # The job file may have withdrawn the samples since then.
        data["share_data"] = False
    kept = [*overrides, "agents.ship"]
    if host_of(before.listen) in LOOPBACK_HOSTS:  # `inviting_job` would open all interfaces.
        kept.append("listen")
    return inviting_job(parse_job(data, "The resumed job"), kept, has_local_agents)


def _section(data: dict[str, Any], key: str) -> Any:
    return data[key.partition(".")[0]] if "." in key else data


def without_invitation(job: Job) -> Job:
    """Return the job of a run that has invited, for this machine alone."""
    data = job.model_dump(by_alias=True, exclude={"listen": True, "agents": {"remote", "invited"}})
    data["agents"]["local"] = job.agents.local or "auto"
    return parse_job(data, "The job with --no-invite")


def inviting_address(listen: str) -> str:
    """Listen on all interfaces, for VPNs and tunnels too, unless the job names one of them."""
    host, port = split_host_port(listen)
    try:
        listen_on(host, 0).close()
    except OSError:  # The run is resumed on another machine, or the address has changed.
        host = "*"
    return format_host_port("*" if host in LOOPBACK_HOSTS else host, port)

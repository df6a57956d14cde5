"""The `engine` section of a job file."""

from __future__ import annotations

import re
from typing import Annotated, Literal

from pydantic import Field, model_validator

from coterie.config.fields import JobSection, Positive, omitted_if_none
from coterie.errors import JobError

AUTO: Literal["auto"] = "auto"
LOCAL: Literal["local"] = "local"
ALL: Literal["all"] = "all"
WORKSPACE_KEYS = ("inputs", "env", "secrets")


class Engine(JobSection):
    """Where agents run: on this machine, or on the nodes of a Ray cluster.

    >>> Engine(kind="ray", address="192.0.2.7:6379").cpus
    'auto'
    """

    kind: Literal["local", "ray"] = "local"
    """`local` starts agents as processes on this machine, and `ray` places them on the nodes of a
    Ray cluster."""
    address: str = AUTO
    """The `HOST:PORT` of the Ray cluster. `auto` uses the cluster that this machine belongs to, and
    `local` starts one here."""
    cpus: Positive | Literal["auto"] = AUTO
    """The number of CPUs that Ray reserves for each agent, which uses as many threads. With `auto`,
    an agent uses all cores of its node, and reserves one of them if another stays free for
    `ray.data`."""
    most: Annotated[int, Field(strict=True, gt=0)] | Literal["auto", "all"] = AUTO
    """The largest number of agents. `all` places one on every node that joins. `auto` means `all`
    if `agents` is also `auto`, and otherwise the initial number of agents."""
    resources: dict[str, Positive] = Field(default_factory=dict)
    """The custom Ray resources that each agent needs."""
    labels: dict[str, str] = Field(default_factory=dict)
    """The labels that a node must have to get an agent."""
    devices: list[str] | None = None
    """The only nodes and GPUs that get an agent, by the names of those agents. A pool sets this
    key."""
    inputs: list[str] | None = None
    """The files and folders that Ray's nodes or a script's invited machines may receive, as with
    `--input`. Paths are relative to the working folder."""
    env: list[str] | None = None
    """The variables that the job has on every machine, each as `NAME` or `NAME=VALUE`."""
    secrets: list[str] | None = None
    """The names of further variables to send, whose values are hidden in logs."""

    _serialize = omitted_if_none("devices", "inputs", "env", "secrets")

    @property
    def has_workspace(self) -> bool:
        """Whether the job declares files or variables for other machines."""
        return bool(self.inputs or self.env or self.secrets)

    @model_validator(mode="after")
    def _check_consistency(self) -> Engine:
        ray_options = [*self.model_dump(exclude={"kind", *WORKSPACE_KEYS}, exclude_defaults=True)]
        if self.kind == "local" and ray_options:
            raise JobError(
                f"`engine.{ray_options[0]}` only applies to Ray. Remove it, or set `engine.kind: "
                "ray`, as --engine ray does."
            )
        port = re.fullmatch(r"[^\s:/]+:(\d{1,5})", self.address)
        if self.address in (AUTO, LOCAL) or (port and 0 < int(port[1]) < 1 << 16):
            return self
        raise JobError(
            "`address` must be auto, local or the HOST:PORT of a Ray cluster, not "
            f"{self.address!r}. `ray start --head` prints the address."
        )

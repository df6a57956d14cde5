"""What a machine that stays tells a pool about its devices, and what the pool responds."""

from __future__ import annotations

from typing import Annotated

from pydantic import BaseModel, Field

Hex = Annotated[str, Field(pattern=r"^([0-9a-f]{2}){0,64}$")]
Name = Annotated[str, Field(pattern=r"^[A-Za-z0-9._-]{1,64}$")]
Text = Annotated[str, Field(max_length=1000)]


class AgentExit(BaseModel):
    """The end of an agent that nobody had asked to leave."""

    id: Hex  # random, since a machine repeats this report until its next agent ends
    run_id: Hex
    exit_code: int
    error: Text = ""


class DeviceState(BaseModel):
    """A GPU, or the CPU of a machine without one."""

    name: Name
    kind: Name = "cpu"
    label: Text = "CPU"
    memory_bytes: int = Field(ge=0, lt=1 << 60)  # that an agent could use if the device were idle
    flops: float = Field(default=0.0, ge=0, allow_inf_nan=False)  # 0 until it has been measured
    held: Text = ""  # why the owner keeps it, such as "paused until 18:00"
    is_broken: bool = False  # whether it is held because it cannot compute
    unused_gpus: Text = ""  # why its machine does not lend all of its GPUs
    accepts_code: bool = True
    has_files: bool = True  # in the folder in which its machine has joined
    run_id: Hex = ""  # of the run for which its agent works, also while that agent leaves
    awaited: Text = ""  # the processes that outlive the job's command or script
    last_exit: AgentExit | None = None


class WorkspaceAccess(BaseModel):
    """Where a machine gets a job's files and variables."""

    port: int = Field(gt=0, lt=1 << 16)
    key: str = Field(repr=False)
    own_token: str = Field(default="", repr=False)  # Only the pool's own machine receives it.


class Assignment(BaseModel):
    """The run for which a device should work. A device without an assignment leaves its run."""

    device: Name
    run_id: Hex  # It is new each time that the pool starts or resumes a job.
    job: Text  # the name of the job
    port: int = Field(gt=0, lt=1 << 16)  # on the host at which the machine has reached the pool
    key: str = Field(repr=False)
    is_language_model: bool = False  # whether its agents import transformers
    is_script: bool = False  # whether the job includes the processes that it leaves running
    agent: Name | None = None  # the device's name in the pool, which the pool's port fills in
    workspace: WorkspaceAccess
    num_devices: int = 1  # of this machine, which one process uses together
    # Only the pool's own machine receives and follows these paths.
    folder: str = ""  # the working folder
    root: str = ""  # the folder of the job's code
    run_folder: str = ""

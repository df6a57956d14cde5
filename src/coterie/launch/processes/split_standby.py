"""Prepares the coordinator and the stages of a language model while the command reads the data."""

from __future__ import annotations

import os
import signal
import subprocess
from contextlib import suppress

from coterie.cluster.host.local_stages import (
    AGENT_COMMAND,
    STAGE_MODULES,
    STANDBYS,
    local_environments,
)
from coterie.launch.start.early_imports import can_fork
from coterie.machine.compute.devices import may_use_gpu, visible_gpus
from coterie.machine.dependencies.torch_import import import_torch
from coterie.machine.processes.fork_safety import fork_hazard, stop_thread_pools
from coterie.machine.processes.parent_process import die_with_parent
from coterie.machine.processes.standby import Standby


def prepare(launcher_pid: str, num_agents: str, _padding: str) -> None:
    """Import what a coordinator needs, and give it stages that have imported what they need."""
    die_with_parent(int(launcher_pid), signal.SIGTERM)
    environments = local_environments(int(num_agents or max(1, len(visible_gpus()))))
    stages = [Standby(AGENT_COMMAND, each) for each in environments]
    # Libraries may query the GPUs when they are imported, and each stage gets its own.
    if not (forks := can_fork() and not may_use_gpu()):
        for stage in stages:
            stage.spawn(stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        STANDBYS.extend(stages)
    before = dict(os.environ)
    shared = environments[0] if forks and stages else {}
    os.environ.update(shared)  # OpenMP reads the number of threads when torch is imported.
    with suppress(Exception):  # The run reports what cannot be imported, if it needs it.
        import_torch(
            "coterie.split.run.coordinator", "coterie.launch.split_delivery", *STAGE_MODULES
        )
    for name in shared:
        del os.environ[name]
    os.environ.update(before)
    if forks:
        from coterie.launch.processes.stage_agent import main

        stop_thread_pools()
        for stage in () if fork_hazard() else stages:
            stage.fork(main)
            STANDBYS.append(stage)

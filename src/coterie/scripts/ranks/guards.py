"""Notices a script that real ranks do not suit, before its first optimizer step."""

from __future__ import annotations

import functools
import os
import threading
from types import ModuleType
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_pre_hook

from coterie.config.job import Job, Launcher
from coterie.config.support import unsupported
from coterie.errors import JobError
from coterie.machine.dependencies.import_hooks import after_import
from coterie.runs.folder.parent import UNSUPPORTED_START
from coterie.scripts.adapters.frameworks import call_before, on_framework, on_training
from coterie.scripts.ranks.link import AgentLink

ALONE_ERROR = (
    "The script takes an optimizer step without a process group, so each rank trains alone. "
    "Use `init_process_group` and `DistributedDataParallel`, give Lightning or Fabric the strategy "
    "`ddp` and as many devices as ranks, or use `coterie.join()` and `me.prepare`. If the script "
    "creates its group later, pass --script-mode real-ranks."
)
UNDIVIDED_ERROR = (
    "Accelerate does not use the other ranks on this device, so each rank would compute every "
    "item. Pass --ranks 1, or run the script on CPUs."
)
JOIN_ERROR = (
    "The script calls coterie.join(), which needs shared batches. Run it with --script-mode "
    "shared-batches."
)


class RankGuards:
    """Watches the script of this rank."""

    def __init__(self, job: Job, link: AgentLink) -> None:
        assert job.script is not None
        self._job = job
        self._link = link
        self._is_on_trial = job.script_mode == "auto" and job.script.launcher == "maybe-torchrun"
        self._is_inferring = job.script.launcher == "inference"
        self._has_stepped = False

    def install(self) -> None:
        """Install the hooks for the rest of the process."""
        if self._is_on_trial:
            on_framework(self._prefer_shared_batches)
            call_before(DistributedDataParallel, "__init__", self._end_trial)
        # Only rank 0 can start the script again, so another rank might wait for that forever.
        if self._is_inferring and os.environ["RANK"] == "0":
            on_training(self._end_inference)
        after_import("accelerate.state", self._watch_accelerate)
        after_import("coterie.scripts.user_loop.api", lambda api: api.current_agent.set(self._join))
        call_before(torch.multiprocessing, "spawn", self._check_spawn)
        register_optimizer_step_pre_hook(self._check_step)

    @property
    def _is_isolated(self) -> bool:
        return self._job.num_ranks > 1 and not (self._has_stepped or dist.is_initialized())

    def _end_trial(self) -> None:
        self._is_on_trial = False

    def _prefer_shared_batches(self, name: str) -> None:
        if self._is_on_trial:
            self._relaunch("maybe-torchrun", "python", name)

    def _end_inference(self, name: str) -> None:
        if self._is_inferring:  # Real ranks would multiply the global batch size.
            self._relaunch("inference", "training", name)

    def _relaunch(self, earlier: Launcher, launcher: Launcher, name: str) -> None:
        reason = f"The script uses {name}."
        self._link.report("relaunch", earlier=earlier, launcher=launcher, reason=reason)
        threading.Event().wait()  # The agent kills this process.

    def _watch_accelerate(self, module: ModuleType) -> None:
        """Make `PartialState` join the process group on CPUs, as `Accelerator` does."""
        original = module.PartialState.__init__

        @functools.wraps(original)
        def initialize(state: Any, cpu: bool = False, **options: Any) -> None:
            original(state, cpu or os.environ.get("ACCELERATE_USE_CPU") == "true", **options)
            if self._is_inferring and state.num_processes != self._job.num_ranks:
                raise JobError(UNDIVIDED_ERROR)

        module.PartialState.__init__ = initialize

    def _join(self) -> NoReturn:
        self._end_inference("coterie.join()")
        self._prefer_shared_batches("coterie.join()")
        raise JobError(JOIN_ERROR)

    def _check_spawn(self) -> None:
        if self._is_isolated:
            raise JobError(unsupported("script/launcher"))

    def _check_step(self, *_: object) -> None:
        if self._has_stepped:
            return
        if self._job.start_from is not None:
            raise JobError(UNSUPPORTED_START)
        # A user who has asked for real ranks gets what torchrun does, with or without a group.
        if self._is_isolated and self._job.script_mode == "auto":
            raise JobError(ALONE_ERROR)
        self._has_stepped = True
        self._is_on_trial = False

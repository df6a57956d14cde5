"""Keeps a rank from training with other versions of the model's libraries than rank 0 has."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import NoReturn

import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_pre_hook

from coterie.machine.dependencies.libraries import library_mismatch, loaded_libraries
from coterie.machine.dependencies.torch_internals import default_store, never_compiled
from coterie.scripts.adapters.frameworks import call_before
from coterie.scripts.ranks.restore.peers import wait_for

KEY = "coterie/libraries"
PATIENCE_S = 10.0  # Without DDP, rank 0 may never take a step.


def compare_libraries(refuse: Callable[[str], NoReturn]) -> None:
    """Compare the versions before this rank's first optimizer step."""
    has_stepped = False

    def publish() -> None:
        if dist.is_initialized() and dist.get_rank() == 0:
            default_store().set(KEY, json.dumps(loaded_libraries()))

    def before_step(*_: object) -> None:
        nonlocal has_stepped
        if has_stepped or not dist.is_initialized():
            return
        has_stepped = True
        publish()
        store = default_store()
        if wait_for(lambda: store.check([KEY]), PATIENCE_S):
            libraries = {"rank 0": json.loads(store.get(KEY)), "that machine": loaded_libraries()}
            if mismatch := library_mismatch("that machine", libraries):
                refuse(mismatch[0].upper() + mismatch[1:])

    call_before(DistributedDataParallel, "__init__", publish)
    register_optimizer_step_pre_hook(never_compiled(before_step))

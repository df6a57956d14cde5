"""The process of an agent that holds a shard, which a coordinator starts or `coterie join` runs."""

from __future__ import annotations

import asyncio
import json
import os
import pkgutil
import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from coterie.agents.files.from_pretrained import inherit_backup_models
from coterie.errors import EXIT_FAILED
from coterie.machine.event_loop import run_with_sockets
from coterie.machine.memory_limit import own_limit_bytes
from coterie.machine.throttle import DutyCycle
from coterie.machine.torch_import import import_torch
from coterie.stages.processes import read_parent
from coterie.transport.control.keys import JoinKey

# An agent imports only the services that it is asked for, which saves memory.
SERVICES = {
    "agent": "coterie.stages.measure:AgentService",
    "weights": "coterie.stages.weights:WeightsService",
    "train": "coterie.stages.training.stage:TrainingStage",
    "generate": "coterie.stages.generation.stage:GenerationStage",
    "predict": "coterie.serving.stages.stage:PredictionStage",
}


def run_stage_agent(
    offer: Mapping[str, Any],
    root: Path,
    key: JoinKey,
    name: str,
    forwarder: str = "",
    duty: float = 1.0,
    device: str = "",
) -> str:
    """Run the coordinator's commands until it ends, or raise JoinError if it is lost."""
    import_torch("coterie.stages.measure")
    from coterie.machine.torch_device import best_device
    from coterie.stages.worker import StageContext, StageWorker
    from coterie.transport.data.calls import CallAnswerer

    context = StageContext(
        device or best_device(), own_limit_bytes(), root.resolve(), offer, DutyCycle(duty)
    )
    worker = StageWorker({n: partial(_create, path) for n, path in SERVICES.items()}, context)

    async def exit_when_hung() -> None:
        await worker.wait_until_hung()
        print(f"{name} is leaving because its stage hangs.", file=sys.stderr, flush=True)
        os._exit(EXIT_FAILED)  # A normal exit would wait for the thread that hangs.

    async def run() -> None:
        watching = asyncio.create_task(exit_when_hung())
        about = [str(os.getpid()).encode()]
        await CallAnswerer(offer["address"], key, name, about, forwarder).run(worker.respond)
        watching.cancel()

    run_with_sockets(run())
    return "the coordinator has ended"


def _create(path: str, context: object) -> object:
    return pkgutil.resolve_name(path)(context)


def main(name: str, root: str, duty: str, device: str) -> None:
    """Run a local agent, whose parent passes the key and the offer on standard input."""
    _, key = read_parent()
    inherit_backup_models()
    run_stage_agent(json.load(sys.stdin), Path(root), key, name, duty=float(duty), device=device)


if __name__ == "__main__":
    main(*sys.argv[1:])

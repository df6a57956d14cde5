"""The process of a replica or a stage, whether its host has started it or it has joined."""

from __future__ import annotations

import os
import pkgutil
import secrets
import sys
import time
from contextlib import closing, suppress
from functools import partial
from typing import TYPE_CHECKING

from coterie.cluster.host.local_stages import AgentStart, read_parent
from coterie.cluster.received.from_pretrained import inherit_backup_models
from coterie.cluster.transport.data.calls import CallAnswerer
from coterie.cluster.transport.fetch.client import FetchClient
from coterie.cluster.workers.wire import REPLICA
from coterie.config.installed import REPLICA_PACKAGES, require_package
from coterie.errors import EXIT_FAILED, EXIT_TERMINATED
from coterie.machine.compute.memory_limit import own_limit_bytes
from coterie.machine.dependencies.torch_import import import_torch
from coterie.machine.host.keep_awake import has_requests, keep_awake
from coterie.machine.limits.throttle import DutyCycle
from coterie.machine.network.event_loop import run_with_sockets
from coterie.machine.processes.parent_process import die_with_parent
from coterie.machine.processes.standby import FLAG, receive_arguments
from coterie.rounds.agents.runtime.preemption import was_terminated

if TYPE_CHECKING:
    from coterie.cluster.workers.worker import Services, StageWorker

LAST_RESPONSES_S = 0.5  # the time that a hung agent gets to send its error responses

# An agent imports only the services that it is asked for, which saves memory.
SERVICES = {
    "agent": "coterie.cluster.workers.measure:AgentService",
    "weights": "coterie.cluster.workers.weights:WeightsService",
    "train": "coterie.split.training.stage:TrainingStage",
    "teach": "coterie.split.training.stage:TrainingStage",
    "generator": "coterie.split.post_training.generator:GeneratorService",
    "generate": "coterie.split.generation.stage:GenerationStage",
    "predict": "coterie.serving.stages.stage:PredictionStage",
    "batch": "coterie.serving.batch.service:BatchService",
    REPLICA: "coterie.serving.replicas.replica:Replica",
}


def run_stage_agent(name: str, start: AgentStart, services: Services | None = None) -> bool:
    """Work for a host until it ends, and return whether a restarted host asks to join again.

    `services` replace those in `SERVICES`.

    Raises:
        ServerLost: If the host's process is gone and does not come back.
    """
    if is_replica := start.offer["service"] == REPLICA:
        for package in REPLICA_PACKAGES:
            require_package(package, "a server's replica")
    import_torch("coterie.cluster.workers.measure")
    from coterie.cluster.workers.direct_links import DirectLinks
    from coterie.cluster.workers.worker import StageContext, StageWorker
    from coterie.machine.compute.torch_device import best_device

    factories = {each: partial(_create, path) for each, path in SERVICES.items()}
    with (
        closing(FetchClient(start.fetch_endpoint, start.key, name)) as fetch,
        closing(DirectLinks(start.forwarder)) as peers,
    ):
        device, root = start.device or best_device(), start.root.resolve()
        duty = DutyCycle(start.duty)
        context = StageContext(
            device, own_limit_bytes(), root, start.offer, duty, fetch.request, peers
        )
        with closing(StageWorker({**factories, **(services or {})}, context)) as worker:
            return run_with_sockets(_respond(name, start, worker), prefers_uvloop=is_replica)


def run_local_agent(name: str, services: Services | None = None) -> None:
    """Work for the host that has started this process."""
    start = read_parent()
    inherit_backup_models()
    run_stage_agent(name, start, services)


async def _respond(name: str, start: AgentStart, worker: StageWorker) -> bool:
    about = f"{start.offer['host_id']} {os.getpid()} {secrets.token_hex(8)}".encode()
    answerer = CallAnswerer(start.offer["address"], start.key, name, [about], start.forwarder)
    worker.watch(partial(_exit_after_hang, name))
    with keep_awake((lambda: answerer.is_connected) if start.offer.get("trains") else has_requests):
        await answerer.run(worker.respond, is_leaving=was_terminated)
    if was_terminated():
        os._exit(EXIT_TERMINATED)  # A normal exit would wait for a thread that still loads a model.
    return answerer.should_rejoin


def _exit_after_hang(name: str) -> None:
    time.sleep(LAST_RESPONSES_S)
    with suppress(OSError):
        print(
            f"{name} is leaving because its model hangs or its GPU has failed.",
            file=sys.stderr,
            flush=True,
        )
    os._exit(EXIT_FAILED)  # A normal exit would wait for the thread that hangs.


def _create(path: str, context: object) -> object:
    return pkgutil.resolve_name(path)(context)


def main() -> None:
    """Run the local agent that the arguments name, or that a host names later."""
    if sys.argv[1] == FLAG:
        from coterie.cluster.host.local_stages import STAGE_MODULES

        die_with_parent(int(sys.argv[2]))
        with suppress(Exception):  # A service reports what cannot be imported, if it needs it.
            import_torch(*STAGE_MODULES)
        (log,) = receive_arguments()
        for stream in (1, 2):
            os.dup2(log, stream)
    run_local_agent(sys.argv[1])


if __name__ == "__main__":
    main()

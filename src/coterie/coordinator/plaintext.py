"""Warns about traffic between machines that Coterie cannot encrypt."""

from __future__ import annotations

from collections.abc import Sequence

from coterie.coordinator.state.base_run import BaseRun
from coterie.coordinator.state.run_state import Run
from coterie.machine.network.addresses import host_of
from coterie.runs.log import events
from coterie.transport.control.messages import Hello

NCCL_WARNING = (
    "NCCL cannot encrypt the gradients that it sums between the GPUs of different machines. On a "
    "network that you do not trust, use a VPN or the strategy `parameter-server`. Pass "
    "--no-encrypt to confirm that you trust the network."
)
KAFKA_WARNING = (
    "Knowledge updates are not encrypted on their way through Kafka. Remove `knowledge.store` from "
    "the job, or pass --no-encrypt to confirm that you trust the network."
)


def warn_of_kafka(run: BaseRun) -> None:
    """Warn if a job that should be encrypted sends its updates through a broker."""
    job = run.job
    if job.encrypt and job.knowledge and job.knowledge.store and job.agents.num_requested != 1:
        run.outbox.log(events.RunWarning(text=KAFKA_WARNING))


def warn_of_nccl(run: Run, members: Sequence[Hello]) -> None:
    """Warn once if a group that should be encrypted may use NCCL across machines."""
    membership = run.membership
    if not run.job.encrypt or membership.server.is_used or membership.has_warned_of_nccl:
        return
    if len({host_of(hello.endpoint) for hello in members if hello.device.startswith("cuda")}) > 1:
        membership.has_warned_of_nccl = True
        run.outbox.log(events.RunWarning(text=NCCL_WARNING))

"""Estimates the cost of copying the agents' state before any copy has been timed.

The cost of a small state is negligible, but a language model takes minutes on a slow link.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import NamedTuple

from coterie.cluster.transport.control import file_offers
from coterie.cluster.transport.control.messages import CHUNK_BYTES, MAX_CHUNK_BYTES
from coterie.config.task_specs import BUDGETS
from coterie.rounds.coordinator.state.run_state import Run

LARGE_STATE_BYTES = 32 << 20
BYTES_PER_PARAMETER = 16  # local weights, global weights and two optimizer moments
COPY_BYTES_PER_S = 1e9  # within an agent, which pauses meanwhile
LOCAL_BYTES_PER_S = 2e8  # to a coordinator on the same machine
NUM_QUEUED_CHUNKS = 3  # in the queues of an agent and of ZeroMQ
IN_FLIGHT_BYTES = 1 << 16  # in socket buffers and link queues, or retransmitted
CHUNK_S = 0.05
MIN_CHUNK_BYTES = 1 << 12  # on a slow link
REQUEST_S = 0.05
MAX_REQUEST_BYTES = 4 << 20


class StateCost(NamedTuple):
    """How long a copy pauses an agent, and how long it takes to reach the coordinator."""

    pause_s: float = 0.0
    send_s: float = 0.0


def has_large_weights(run: Run) -> bool:
    """Return whether the next weights file is large, or must include frozen weights."""
    return has_large_state(run) or lacking_frozen_bytes(run) > 0


def has_large_state(run: Run) -> bool:
    """Return whether an agent's state is large enough to avoid unnecessary transfers."""
    return trained_bytes(run) + _frozen_bytes(run) > LARGE_STATE_BYTES


def estimate_state_cost(run: Run) -> StateCost:
    """Estimate the cost of a checkpoint, which counts as zero for a small state."""
    return estimate_copy_cost(run) if has_large_state(run) else StateCost()


def estimate_copy_cost(run: Run) -> StateCost:
    """Estimate the cost of copying the group's state to the coordinator.

    Links to the coordinator are not measured, so they are assumed to match those between the
    agents.
    """
    state_bytes = trained_bytes(run)
    frozen_bytes = _frozen_bytes(run)
    remote = set(run.membership.group.members) - set(run.own_agents or ())
    rates = [link.bytes_per_s for pair, link in run.measurements.links.items() if pair & remote]
    sent_bytes = state_bytes * max(1, len(remote)) + lacking_frozen_bytes(run)
    return StateCost(
        pause_s=(state_bytes + frozen_bytes) / COPY_BYTES_PER_S,
        send_s=sent_bytes / min([LOCAL_BYTES_PER_S, *rates]),
    )


def lacking_frozen_bytes(run: Run) -> int:
    """Return the size of the frozen weights that the coordinator does not have yet."""
    return 0 if run.results.frozen_file or run.results.frozen_sender else _frozen_bytes(run)


def chunk_sizes_bytes(run: Run, names: Collection[str]) -> dict[str, int]:
    """Return the chunk size in which each agent should send files.

    Large chunks cost less CPU time, but delay the reports and heartbeats behind them. Only local
    agents use the largest size.
    """
    own = set(run.own_agents or ())
    return {
        name: MAX_CHUNK_BYTES
        if name in own
        else int(min(CHUNK_BYTES, max(MIN_CHUNK_BYTES, CHUNK_S * bytes_per_s)))
        for name, bytes_per_s in _upload_bytes_per_s(run, names).items()
    }


def request_sizes_bytes(run: Run, names: Collection[str]) -> dict[str, int]:
    """Return how much to request from each agent at once, so that all finish at about one time."""
    rates = _upload_bytes_per_s(run, names)
    return {name: min(MAX_REQUEST_BYTES, math.ceil(REQUEST_S * rates[name])) for name in names}


def weights_helpers(run: Run, sender: str) -> list[str]:
    """Return the agents that probably have a sender's weights, and can shorten their upload."""
    strategy = run.planning.strategy
    group = run.membership.group
    num_bytes = (4 * run.layout.size if run.layout else 0) + lacking_frozen_bytes(run)
    are_equal = strategy and strategy.exchange.has_consensus and not group.is_asynchronous
    if run.is_local(sender) or not are_equal or num_bytes < file_offers.MIN_OFFERED_BYTES:
        return []
    others = [name for name in group.members if name != sender]
    return [*filter(run.is_local, others)][:1] or others


def report_delay_s(run: Run, names: Collection[str]) -> float:
    """Return how long an agent's report may be queued behind a file that it sends."""
    chunk_bytes = chunk_sizes_bytes(run, names)
    return max(
        (NUM_QUEUED_CHUNKS * chunk_bytes[name] + IN_FLIGHT_BYTES) / bytes_per_s
        for name, bytes_per_s in _upload_bytes_per_s(run, names).items()
    )


def _upload_bytes_per_s(run: Run, names: Collection[str]) -> dict[str, float]:
    """Estimate each agent's bandwidth to the coordinator as that of its fastest link."""
    remote = set(names) - set(run.own_agents or ())
    rates = dict[str, float]()
    for pair, link in run.measurements.links.items():
        for name in pair & remote:
            rates[name] = max(rates.get(name, 0.0), link.bytes_per_s)
    return {name: rates.get(name, LOCAL_BYTES_PER_S) for name in names}


def handover_fraction(run: Run, names: Collection[str]) -> float:
    """Return the fraction of the remaining time needed to send the state to these agents."""
    lacking = set(names) - run.membership.up_to_date
    if not (lacking and run.progress.ledger.committed):
        return 0.0
    holders = run.membership.up_to_date
    links = run.measurements.links
    rates = [link.bytes_per_s for pair, link in links.items() if pair & lacking and pair & holders]
    handover_s = len(lacking) * trained_bytes(run) / min(rates, default=LOCAL_BYTES_PER_S)
    done = run.fraction()
    remaining_s = run.elapsed_s * (1 - done) / done if done else math.inf
    if run.job.until.keys() - set(BUDGETS) or not done:  # assume that the run is half over
        remaining_s = min(remaining_s, run.elapsed_s)
    return handover_s / max(remaining_s, 1e-9)


def trained_bytes(run: Run) -> int:
    """Estimate the size of an agent's state without its frozen weights."""
    return BYTES_PER_PARAMETER * run.layout.size if run.layout else 0


def _frozen_bytes(run: Run) -> int:
    """Return the size of the frozen weights, as the group's first member reported it."""
    members = run.membership.members
    first = (members[name] for name in run.membership.group.members if name in members)
    return next((member.frozen_bytes for member in first), 0)
